"""Pasting the runbook's steps repairs a cluster that runs its unit. The tests stage the disasters.

`test_second_incident` checks that the repaired cluster survives the next one.
"""

import re
import secrets
import shutil
from contextlib import ExitStack, closing

import pytest
import trustme

from tests.docs.console import matches
from tests.docs.systemd import Machine, blocks
from tests.support.clusters import free_addresses, wait_until
from tests.support.serving import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive]

NAMES = ["db-a", "db-b", "db-c"]
REPLACE = "Replace a dead machine"
RECOVER = "Lose the quorum, and recover"


@pytest.fixture
def machines(tmp_path):
    """Three machines that are set up, but whose nodes have never run."""
    on_page = [f"{name}:{port}" for name in NAMES for port in (9001, 8001)]
    addresses = dict(zip(on_page, sorted(free_addresses(len(on_page))), strict=True))
    credentials = {"secret": secrets.token_hex(32), "http-token": secrets.token_hex(32)}
    with ExitStack() as stack:
        machines = [stack.enter_context(closing(Machine(name, tmp_path / name, addresses))) for name in NAMES]
        for machine in machines:
            machine.install_unit()
            for name, text in credentials.items():
                (machine.etc / name).touch(mode=0o600)
                (machine.etc / name).write_text(text)
        yield machines


def wait_for_output(machine, command, text):
    wait_until(lambda: text in machine.attempt(command), f"{command} prints {text!r} on {machine.name}")


def assert_healthy(machines):
    """Check that each machine is in a cluster that can lose a voter, and that it has the data."""
    for machine in machines:
        wait_for_output(machine, "replidict members", "failure tolerance: 1")
        assert machine.run("replidict get hello") == "world\n"


def assert_as_shown(machine, output, heading, step):
    [shown] = blocks(heading, step, "text")
    assert matches(output, machine.localize(shown)), output


def start_cluster(machines):
    for machine in machines:
        machine.run("systemctl start replidict")
    wait_for_output(machines[0], "replidict members", "failure tolerance: 1")
    machines[0].run("replidict set hello world")


def destroy(*machines):
    for machine in machines:
        machine.crash()
        shutil.rmtree(machine.data)


def restart(machine):
    machine.paste("Restart the nodes one by one", 2)
    wait_for_output(machine, "replidict members", "failure tolerance: 1")


def test_a_dead_machine_is_replaced(machines):
    """The steps work for a new machine, and for one that still has its directory."""
    a, b, c = machines
    start_cluster(machines)
    destroy(c)
    assert a.paste(REPLACE, 1) == "A majority is running.\n"
    c.paste(REPLACE, 4)
    assert_healthy([c, a])

    b.paste(REPLACE, 3)
    b.paste(REPLACE, 4)
    assert_healthy(machines)
    assert (b.data.with_suffix(".old") / "replidict.db").exists()


def test_a_lost_quorum_is_recovered(machines):
    """One of the two lost machines comes back later, with its old directory."""
    a, b, c = machines
    start_cluster(machines)
    destroy(b)
    c.crash()
    assert "A majority is running." not in a.attempt(*blocks(REPLACE, 1))
    assert a.run("replidict get hello --local") == "world\n"

    assert_as_shown(a, a.attempt(*blocks(RECOVER, 2)), RECOVER, 2)
    a.paste(RECOVER, 3, answer="y")
    b.paste(RECOVER, 5)
    wait_for_output(b, "replidict get hello", "world")

    assert c.run("systemctl start replidict; wait $MAINPID; echo $?") == "8\n"
    assert "was left behind" in (c.home / "log").read_text()
    c.paste(RECOVER, 4)
    c.paste(RECOVER, 5)
    assert_healthy(machines)
    assert c.paste(RECOVER, 6) == "hello\n"


def test_the_last_check_notices_an_empty_cluster(machines):
    """Step 4 is pasted on the recovered machine, too. The page's remedy brings the data back."""
    a, *others = machines
    start_cluster(machines)
    destroy(*others)
    a.crash()
    a.paste(RECOVER, 3, answer="y")
    wait_for_output(a, "replidict get hello", "world")
    a.paste(RECOVER, 4)
    for machine in machines:
        machine.paste(RECOVER, 5)
    wait_for_output(a, "replidict members", "failure tolerance: 1")
    assert a.paste(RECOVER, 6) == ""

    for machine in machines:
        machine.run("systemctl stop replidict")
    a.run("mv node node.empty && mv node.old node && systemctl start replidict")
    for step in (4, 5):
        for machine in others:
            machine.paste(RECOVER, step)
    assert_healthy(machines)


def test_a_recovery_is_undone(machines):
    """The old majority carries on, although the recovered node has run alone, and has stopped one of its members."""
    a, b, c = machines
    start_cluster(machines)
    for machine in machines:
        machine.crash()
    a.paste(RECOVER, 3, answer="y")
    wait_for_output(a, "replidict get hello", "world")
    assert "takes no write until 2 nodes have it" in a.run("replidict status")
    a.run(f"systemctl stop replidict; sed -i.unit 's/--discover.*//' {a.home}/service; systemctl start replidict")
    wait_for_output(a, "replidict get hello", "world")
    a.run(f"replidict set hello recovered && mv {a.home}/service.unit {a.home}/service")
    b.attempt("systemctl start replidict; wait $MAINPID")
    assert (b.data / "superseded").exists()

    a.paste("Undo a recovery", 1)
    b.paste("Undo a recovery", 2)
    c.paste("Undo a recovery", 2)
    wait_for_output(b, *blocks(REPLACE, 1), "A majority is running.")
    a.paste(REPLACE, 4)
    assert_healthy(machines)


def test_the_archive_is_restored(machines, tmp_path):
    """The steps also work if one node is left over from the old cluster."""
    heading = "Lose all machines, and restore"
    archive = tmp_path / "archive"
    a, b, c = machines
    for machine in machines:
        machine.install_unit(arguments=f"--archive {archive} --archive-interval 1")
    start_cluster(machines)
    wait_for_output(a, f"replidict revert {archive} --at 1 --dry-run", "Would revert to revision 1")
    destroy(a, b)

    c.paste(heading, 2)
    a.paste(heading, 3, SOURCE=str(archive))
    for machine in machines:
        machine.paste(heading, 4)
    assert_healthy(machines)


def test_a_mistake_is_undone(machines):
    """The steps bring a deleted key back, and a later write under the same prefix stays."""
    heading = "Undo a mistake"
    a = machines[0]
    start_cluster(machines)
    a.run("replidict set users/ada pro && replidict delete users/ada && replidict set users/eve free")
    wait_for_output(a, "replidict history node --prefix users/", "users/eve")
    [revision] = re.findall(r"(\d+) .* delete ", a.paste(heading, 1, PREFIX="users/"))
    placeholders = {"BEFORE": str(int(revision) - 1), "LAST": revision, "PREFIX": "users/"}
    assert "Would undo" in a.paste(heading, 2, **placeholders)
    a.paste(heading, 2, **placeholders, **{"--dry-run": ""})
    assert a.run("replidict get users/ada; replidict get users/eve") == "pro\nfree\n"


def test_keys_come_back_from_a_backup(machines):
    """The command on the page changes nothing until `--dry-run` is left out."""
    heading = "Get keys back from a backup"
    a = machines[0]
    start_cluster(machines)
    [revision] = re.findall(r"revision (\d+)", a.paste(heading, 1))
    a.run("replidict set hello mistake")
    placeholders = {"REVISION": revision, "PREFIX": "hello --partial"}
    a.paste(heading, 2, **placeholders)
    assert a.run("replidict get hello") == "mistake\n"
    a.paste(heading, 2, **placeholders, **{"--dry-run": ""})
    assert a.run("replidict get hello") == "world\n"


def test_the_certificate_authority_is_changed(machines):
    """Afterwards, a restarted node can connect to the others, and the old certificates are refused."""
    heading = "Rotate certificates"
    a = machines[0]
    old_authority = trustme.CA()
    exports = blocks("Prepare your shell")[1]
    variables = " ".join(re.findall(r"\w+=\S+", exports))
    for machine in machines:
        certificate = old_authority.issue_cert(machine.name)
        certificate.cert_chain_pems[0].write_to_path(machine.etc / "node.pem")
        certificate.private_key_pem.write_to_path(machine.etc / "node.key")
        (machine.etc / "ca.pem").write_bytes(old_authority.cert_pem.bytes().rstrip())  # without a final newline
        machine.run(exports)
        machine.run(f"export REPLIDICT_CERT_NAME='{' '.join(NAMES)}'")  # because the addresses are on loopback
        machine.install_unit(f"Environment={variables}")
    start_cluster(machines)

    a.run(f"ln -s {ROOT}/deploy")
    a.paste(heading, 1)
    for machine in machines:
        (machine.etc / "new").mkdir()
        for name in ("ca.pem", f"{machine.name}.pem", f"{machine.name}.key"):
            shutil.copy(a.home / "new-ca" / name, machine.etc / "new")
    for step in (2, 3, 4):
        for machine in machines:
            machine.paste(heading, step)

    old_files = "--cert /etc/replidict/node.pem.~1~ --cert-key /etc/replidict/node.key.~1~"
    assert "TLS failed" in a.attempt(f"replidict get hello {old_files}")
    restart(a)
    assert_healthy(machines)


def test_the_secret_is_changed(machines):
    """Each restarted node rejoins the others, and in the end the old secret is refused."""
    heading = "Rotate the secret"
    a, *others = machines
    start_cluster(machines)
    a.paste(heading, 1)
    for machine in others:
        shutil.copy(a.etc / "secret.new", machine.etc)
    for step in (2, 3, 4):
        for machine in machines:
            for commands in blocks(heading, step):
                machine.run(commands)
            machine.install_unit(*blocks(heading, step, "ini"))
            restart(machine)
    assert_healthy(machines)
    assert "different secrets" in a.attempt("replidict get hello --secret-file /etc/replidict/secret.old")
