"""A restored node with `discover=` doesn't open beside its own cluster, and the advice on restoring and growing works.
`test_restore_orders.py` has the orders in which machines may start."""

import os
import re
import shlex
import shutil
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from replidict import NotCommitted, RemovedError, ReplicatedDict, ReplidictError
from replidict.addresses import split_address
from replidict.node.cluster.rivals import RivalCheck
from replidict.storage.offline import inspect
from tests.compat import old_release
from tests.support import serving
from tests.support.clusters import free_addresses, leader_of, node_of, wait_until
from tests.support.command import recover, run
from tests.support.processes import Process, equal_copies, start_all
from tests.support.restores import ALL, PATIENT, Machines
from tests.support.wire import SECRET

FOUND = "its dict was found running at"


@pytest.fixture
def machines(tmp_path):
    with closing(Machines(tmp_path)) as machines:
        yield machines


@pytest.fixture
def twins(machines):
    """Machines 0 and 1, restored from one backup. Machine 1 has the higher node id, so it gives up without waiting.
    Each would take writes by itself, because it has `voter_count=1`."""
    machines.arguments["voter_count"] = 1
    machines.create_backup()
    paths = [machines.root / name for name in "ab"]
    for path, address in zip(paths, machines.addresses, strict=False):
        ReplicatedDict.restore(machines.backup, path, address=address)
    disks = sorted(map(inspect, paths), key=lambda disk: disk.identity.node_id)
    for number, disk in enumerate(disks):
        disk.path.rename(machines.path(number))
        machines.addresses[number] = disk.identity.address
        machines.restored.add(number)
    return machines


def refusal_of(machines, number, **arguments):
    with pytest.raises(RemovedError, match=FOUND) as raised:
        machines.start(number, **arguments)
    return str(raised.value)


def before_second_check(monkeypatch, action):
    """Call `action` when the next restored node has begun to answer."""
    check = RivalCheck.run

    def first(self):
        monkeypatch.setattr(RivalCheck, "run", second)
        check(self)

    def second(self):
        monkeypatch.setattr(RivalCheck, "run", check)
        action()
        check(self)

    monkeypatch.setattr(RivalCheck, "run", first)


def restore_a_member(machines):
    """Restore machine 2 of a healthy cluster that has a later write. Returns the error of its start."""
    machines.create_cluster()
    machines.stop(2)
    machines.nodes[0]["later"] = True
    machines.restore(2)
    return refusal_of(machines, 2)


# -- giving up --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_restored_member_joins_as_advised(machines):
    """A member that was restored by mistake is refused, and gets all the data with an empty directory."""
    assert "start this node with an empty directory" in restore_a_member(machines)
    machines.wipe(2)
    machines.start(2)
    machines.assert_one_cluster("old", "later")


@pytest.mark.slow
def test_a_restored_member_replaces_its_cluster_as_advised(machines):
    """A refused node stays refused while the others are down, until the operator deletes the note."""
    advice = "stop all its nodes, delete the file (.*), start this node, and then start the others with empty dir"
    [note] = re.findall(advice, restore_a_member(machines))
    machines.stop(0, 1)
    refusal_of(machines, 2)
    Path(note).unlink()
    machines.start(2)
    for number in (0, 1):
        machines.wipe(number)
        machines.start(number)
    machines.assert_one_cluster("old")


@pytest.mark.slow
def test_an_election_during_the_check_is_no_excuse(machines, monkeypatch):
    """A cluster that had a leader when it was first asked still counts while it is between two leaders."""

    def depose_the_leader(check, rival):
        for node in map(node_of, machines.nodes.values()):
            node.engine.elections.is_held_back = True
            node.call_and_wait(partial(node.engine.elections.step_down, node.engine.state.term + 1))
        return True

    monkeypatch.setattr(RivalCheck, "_may_give_way", depose_the_leader)
    assert FOUND in restore_a_member(machines)


@pytest.mark.slow
def test_one_copy_of_a_restored_directory_opens(machines, monkeypatch):
    """Copies of one restored directory have the same node id. Even if they start together, exactly one opens."""
    machines.create_backup()
    machines.restore(0)
    for number in (1, 2):
        shutil.copytree(machines.path(0), machines.path(number))
        machines.restored.add(number)
    both = threading.Barrier(2, timeout=60)
    check = RivalCheck.run
    checked = set()

    def check_together(self):
        """Neither node answers during the other's first check, and both do during the second."""
        if self in checked:
            both.wait()
            check(self)
        else:
            checked.add(self)
            check(self)
            both.wait()

    monkeypatch.setattr(RivalCheck, "run", check_together)
    with ThreadPoolExecutor() as pool:
        starts = [pool.submit(machines.start, number) for number in (1, 2)]
    [refusal] = [start.exception() for start in starts if start.exception()]
    assert FOUND in str(refusal)


def test_the_refused_node_may_have_the_newer_data(twins):
    """The cluster that runs may come from an old backup, so the advice says what joining it gives up."""
    twins.start(1, discover=None)["later"] = True
    twins.stop(1)
    assert "later" not in twins.start(0)
    assert "To join that cluster and give up what only this node has," in refusal_of(twins, 1)


def test_deleting_the_note_is_not_enough(twins):
    """A node that has not passed the check makes it again at its next start."""
    twins.start(0)
    refusal_of(twins, 1)
    (twins.path(1) / "superseded").unlink()
    refusal_of(twins, 1)


@pytest.mark.slow
def test_a_node_that_gives_up_has_changed_nothing(twins, monkeypatch):
    """While a node may still give up, it accepts no write, member or program, and uploads nothing. Its next start
    counts as the first again."""
    address = twins.addresses[1]
    archive = twins.root / "archive"

    def use_it_and_start_a_rival():
        assert "still checking" in run(address, "set", "key", "value", "--timeout", "60").output
        with pytest.raises(ReplidictError, match="could not join"):
            twins.start(2, discover=None, join=address, timeout=0.5)
        with pytest.raises(ReplidictError), ReplicatedDict.connect(address, timeout=0.5) as d:
            d["key"] = "value"
        twins.start(0, discover=None)

    before_second_check(monkeypatch, use_it_and_start_a_rival)
    refusal_of(twins, 1, archive=archive)
    assert list(archive.rglob("*")) == []
    assert twins.nodes[0].status().other_cluster == ()
    (twins.path(1) / "superseded").unlink()
    refusal_of(twins, 1)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["tls", "secret", "shared", "shared with a function", "other names"])
def test_every_kind_of_node_is_checked(twins, certificates, how):
    """The first restored node opens, and the second is refused, however they are opened."""
    twins.arguments |= {
        "tls": {"tls": certificates.good},
        "secret": {"secret": SECRET},
        "shared": {"share": True},
        "shared with a function": {"share": True, "discover": lambda: twins.addresses},
        "other names": {"discover": [each.replace("127.0.0.1", "localhost") for each in twins.addresses]},
    }[how]
    twins.start(0)["new"] = True
    assert twins.addresses[0].rpartition(":")[2] in refusal_of(twins, 1)


def test_a_node_is_checked_before_uwsgi_forks(twins, monkeypatch):
    """A node whose threads start only at its first use is refused, too. Without a rival, it then serves clients."""
    twins.start(0)
    master = SimpleNamespace(has_threads=1, worker_id=lambda: 0, masterpid=os.getpid, numproc=3)
    monkeypatch.setitem(sys.modules, "uwsgi", master)
    refusal_of(twins, 1)
    twins.stop(0)
    (twins.path(1) / "superseded").unlink()
    d = twins.start(1)
    monkeypatch.delitem(sys.modules, "uwsgi")
    d["new"] = "value"
    assert run(twins.addresses[1], "get", "new").output == "value\n"


@pytest.mark.slow
def test_serve_exits_with_the_status_that_prevents_restarts(twins):
    """`replidict serve` prints the advice, and exits with status 8."""
    twins.start(0)
    flags = ["--data", str(twins.path(1)), "--addr", twins.addresses[1], "--http", *free_addresses(1)]
    flags += ["--option", f"election_timeout={PATIENT.election_timeout}"]
    done = serving.run("serve", *flags, "--discover", ",".join(twins.addresses))
    assert done.returncode == 8
    assert FOUND in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("command", ["restore", "recover"])
def test_a_cluster_of_an_earlier_release_is_found(machines, command):
    """The others need not be upgraded."""
    old = [Process(machines.path(number), machines.addresses[number], timeout=60) for number in (0, 1)]
    with ExitStack() as stack:
        for node in old:
            stack.callback(node.kill)
            node.tree = old_release.sources(old_release.PREVIOUS)
            node.discover(machines.addresses, voter_count=3)
        machines.start(2)
        start_all(old)
        machines.nodes[2]["old"] = True
        machines.nodes[2].backup(machines.backup)
        machines.stop(2)
        old[0].do("set", "later", True)
        getattr(machines, command)(2)
        refusal_of(machines, 2)
        assert equal_copies(old) == {"old": True, "later": True}


# -- opening ----------------------------------------------------------------------------------------------------------


def test_a_drill_opens_beside_production(twins):
    """A node that is neither listed nor a member may use production's `discover=`."""
    twins.start(0)
    assert twins.start(1, discover=twins.addresses[:1])["old"]


def test_a_cluster_with_other_data_is_no_objection(twins):
    """A cluster that an empty node has created never stops the good data."""
    twins.start(2, discover=None)["default"] = True
    assert twins.start(1)["old"]


@pytest.mark.slow
def test_a_node_that_stays_uploads_its_writes(twins):
    """The archive is only delayed by the check."""
    archive = twins.root / "archive"
    twins.start(0, archive=archive)["new"] = True
    twins.stop(0)
    ReplicatedDict.restore(archive, twins.path(2))
    assert twins.start(2, address=None, discover=None)["new"]


def test_only_the_first_start_is_checked(twins):
    """A node that has run with `discover=` restarts even beside a drill at a listed address."""
    twins.start(1)["new"] = True
    twins.stop(1)
    twins.start(0, discover=None)
    assert twins.start(1)["new"]


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["silence", "a failed lookup", "a hanging lookup"])
def test_a_node_opens_if_it_learns_nothing(twins, trouble):
    """After a disaster, nobody may answer."""
    over = threading.Event()
    discover = {"silence": twins.addresses, "a failed lookup": lambda: 1 / 0, "a hanging lookup": over.wait}[trouble]
    with socket.create_server(split_address(twins.addresses[0])), ExitStack() as stack:
        stack.callback(over.set)
        assert twins.start(1, discover=discover, timeout=0.5).get("old", timeout=60)


@pytest.mark.slow
def test_a_majority_that_returns_later_is_reported(machines):
    """Nothing can tell lost machines from a majority that returns later. Only that majority takes writes, and both
    clusters report the other."""
    machines.create_cluster()
    machines.stop(*ALL)
    machines.restore(0)
    restored = machines.start(0)
    leader_of([machines.start(1), machines.start(2)])["late"] = True
    with pytest.raises(NotCommitted, match="restored or recovered"):
        restored.set("new", True, timeout=0.5)
    wait_until(lambda: all(d.status().other_cluster for d in machines.nodes.values()), "all report it")


# -- the commands, and growing ----------------------------------------------------------------------------------------


def test_the_commands_are_for_one_machine(machines):
    """`restore` and `recover` say so in their help and when they run."""
    machines.create_backup()
    address = machines.addresses[0]
    restoring = ["restore", machines.backup, machines.path(0), "--address", address]
    for arguments in (restoring, ["recover", machines.path(0), "--yes"], ["restore", "--help"], ["recover", "--help"]):
        output = " ".join(run(address, *arguments).output.split())
        assert "on one machine only. A member that has lost its disk needs an empty directory instead" in output
        assert "--help" in arguments or "start all nodes with the same --peer (peers=) or --discover" in output


def test_a_freshly_restored_directory_has_lost_no_write(twins):
    """`recover` doesn't warn of lost writes in a directory that has never acknowledged one."""
    output = recover(twins.path(0), "--yes").output
    assert "none is lost" in output
    assert "may lack" not in output


@pytest.mark.slow
@pytest.mark.parametrize("has_other_address", [False, True])
def test_a_single_dict_grows_as_advised(tmp_path, has_other_address):
    """A single dict that is deployed to three machines is told a command. After that, the same code runs everywhere."""
    with closing(Machines(tmp_path / "my data")) as machines:
        machines.start(0, address=free_addresses(1)[0] if has_other_address else None, discover=None)["old"] = True
        machines.stop(0)
        with pytest.raises(ValueError, match="move it" if has_other_address else "same peers= or discover=") as raised:
            machines.start(0)
        _, _, arguments = str(raised.value).partition(": replidict recover ")
        assert recover(*shlex.split(arguments), answer="y\n").exit_code == 0
        for number in ALL:
            machines.start(number)
        machines.assert_one_cluster("old")


@pytest.mark.slow
def test_a_lone_node_grows_with_discover(machines):
    """A node that already has its address needs only `discover=`, even after `peers=` was refused."""
    machines.start(0, discover=None)["old"] = True
    machines.stop(0)
    with pytest.raises(ValueError, match="created a cluster alone"):
        machines.start(0, discover=None, peers=machines.addresses)
    for number in ALL:
        machines.start(number)
    machines.assert_one_cluster("old")
