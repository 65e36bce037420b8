"""The store for Patroni: what Patroni expects of a DCS, the section `replidict:`, and the launchers."""

import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
import tomllib
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import psutil
import pytest
import yaml
from packaging.requirements import Requirement
from patroni.exceptions import DCSError, PatroniFatalException

from replidict import NotCommitted, Options, OutcomeUnknown, ReplicatedDict, SecurityError
from replidict.contrib.patroni_config import Section, pop_environment
from replidict.contrib.patroni_launchers import TESTED
from replidict.testing import Cluster, fail_next
from replidict.testing.cluster import free_addresses
from tests.support.clusters import wait_until
from tests.support.internals import copy_of
from tests.support.patroni import configuration, script_of

# isort: split
from patroni.postgresql.mpp import get_mpp

from replidict.contrib.patroni import ReplidictDCS

SECRET = "the secret of this test"
LEADER = "/service/test/leader"
MEMBER = {"data_dir": "data", "address": "127.0.0.1:7000", "peers": ["127.0.0.1:7001"]}


@pytest.fixture
def cluster():
    with Cluster(1, timeout=60) as cluster:
        yield cluster


@pytest.fixture
def start():
    """A function that creates a store as Patroni does, from a name and the settings of the section."""
    with ExitStack() as stack:

        def start(name, group=None, **section):
            mpp = get_mpp({} if group is None else {"citus": {"group": group, "database": "citus"}})
            general = {"scope": "test", "name": name, "ttl": 600, "loop_wait": 60, "retry_timeout": 60}
            return stack.enter_context(closing(ReplidictDCS(general | section, mpp)))

        yield start


@pytest.fixture
def client(cluster, start):
    """Like `start`, for a client of the cluster. A store wakes Patroni once, when it begins to watch."""

    def client(name, **section):
        dcs = start(name, connect=[address_of(cluster)], **section)
        assert dcs.watch(None, 60)
        return dcs

    return client


def address_of(cluster):
    return cluster[0].members()[0].address


def renew(dcs, lsn=None):
    return dcs.update_leader(dcs.get_cluster(), lsn)


# -- what Patroni expects of a store ----------------------------------------------------------------------------------


def test_another_patroni_reads_all_that_one_has_written(client):
    """One Patroni reads everything that another has written: the initialization, the leader, the members, the
    configuration, the history, a failover request and the synchronous state."""
    a = client("a")
    b = client("b")
    assert b.get_cluster().is_empty()
    assert a.initialize() and not b.initialize()
    assert b.get_cluster().initialize == ""
    assert a.initialize(create_new=False, sysid="42")
    assert a.take_leader() and a.touch_member({"state": "running"}) and b.touch_member({"state": "starting"})
    assert a.set_config_value('{"ttl": 30}') and a.set_history_value('[[1, 2, "why"]]')
    assert a.set_failover_value('{"leader": "a", "member": "b"}')
    assert a.write_sync_state("a", ["b"], 1)
    assert a.update_leader(a.get_cluster(), 7, failsafe={"a": "url"})

    seen = b.get_cluster()
    assert (seen.initialize, seen.config.data, seen.history.lines) == ("42", {"ttl": 30}, [[1, 2, "why"]])
    assert (seen.leader.name, seen.leader.data, seen.status.last_lsn) == ("a", {"state": "running"}, 7)
    assert {member.name: member.state for member in seen.members} == {"a": "running", "b": "starting"}
    assert (seen.failover.leader, seen.failover.candidate, seen.failsafe) == ("a", "b", {"a": "url"})
    assert (seen.sync.leader, seen.sync.voters, seen.sync.quorum) == ("a", ["b"], 1)
    assert a.cancel_initialization() and b.get_cluster().initialize is None


def test_the_setting_site_is_accepted(client):
    """Patroni 5 copies it from the top level into the section of its store."""
    assert client("a", site="east").take_leader()


def test_only_its_holder_renews_or_deletes_the_leader_key(client):
    """Only the Patroni that holds the leader key can renew or delete it, and no other can acquire it meanwhile."""
    a = client("a")
    b = client("b")
    assert a.attempt_to_acquire_leader() and not b.attempt_to_acquire_leader()
    leader = b.get_cluster().leader
    assert not renew(b) and not b.delete_leader(leader)
    assert renew(a) and b.get_cluster().leader.name == "a"
    assert a.delete_leader(leader) and b.get_cluster().leader is None


def test_a_hung_patroni_loses_its_keys_although_its_process_lives(cluster, client):
    """The leader key and the member key expire after their ttl of 600 seconds unless Patroni renews them, even though
    its process is alive. A leader can renew an expired key only if nobody else has taken it."""
    a = client("a")
    b = client("b")
    assert a.attempt_to_acquire_leader() and a.touch_member({})

    # Only the leader key is renewed, so after 800 seconds only the member key is gone.
    cluster.clock.advance(400)
    assert renew(a)
    cluster.clock.advance(400)
    seen = a.get_cluster()
    assert (seen.leader.name, seen.members) == ("a", [])

    # The leader key expires too. `a` can still renew it, but not after `b` has taken it.
    cluster.clock.advance(400)
    assert b.get_cluster().leader is None
    assert a.update_leader(seen, None), "nobody else has taken the key"
    cluster.clock.advance(800)
    assert b.attempt_to_acquire_leader() and not a.update_leader(seen, None)


def test_writes_with_an_old_version_fail(client):
    """A Patroni write with an outdated version fails. Synchronous and quorum mode rely on that: each write passes the
    version that the previous one returned."""
    a = client("a")
    first = a.write_sync_state("a", None, 0)
    second = a.write_sync_state("a", ["b"], 0, first.version)
    assert second == a.get_cluster().sync
    assert a.write_sync_state("b", None, 0, first.version) is None
    assert not a.delete_sync_state(first.version) and a.get_cluster().sync == second
    assert a.delete_sync_state(second.version) and a.get_cluster().sync.is_empty
    assert a.write_sync_state("a", None, 0) and a.delete_sync_state() and a.get_cluster().sync.is_empty

    for write, key in ((a.set_config_value, "config"), (a.set_failover_value, "failover")):
        assert write("{}")
        version = getattr(a.get_cluster(), key).version
        assert write("{}", version) and not write("{}", version)


WRITES = {
    "acquire": lambda dcs: dcs.attempt_to_acquire_leader(),
    "renew": renew,
    "take": lambda dcs: dcs.take_leader(),
    "release": lambda dcs: dcs.delete_leader(dcs.get_cluster().leader),
    "initialize": lambda dcs: dcs.initialize(),
    "cancel": lambda dcs: dcs.cancel_initialization(),
    "config": lambda dcs: dcs.set_config_value("{}", 1),
    "failover": lambda dcs: dcs.set_failover_value("{}"),
    "history": lambda dcs: dcs.set_history_value("[]"),
    "sync": lambda dcs: dcs.write_sync_state("a", None, 0, 1),
    "delete sync": lambda dcs: dcs.delete_sync_state(1),
    "status": lambda dcs: dcs.write_leader_optime(1),
    "failsafe": lambda dcs: dcs.write_failsafe({"a": "url"}),
    "remove": lambda dcs: dcs.delete_cluster(),
    "member": lambda dcs: dcs.touch_member({}),
}


@pytest.mark.parametrize(("error", "applied"), [(OutcomeUnknown, True), (OutcomeUnknown, False), (NotCommitted, False)])
@pytest.mark.parametrize("patronictl", [False, True])
def test_only_calls_whose_errors_are_expected_raise(d, start, monkeypatch, caplog, error, applied, patronictl):
    """If a write fails, only acquiring and renewing the leader key raise `DCSError`, except in patronictl, where all
    do. The others return False, as with etcd, because an error would end Patroni's shutdown halfway."""
    monkeypatch.setattr("replidict.contrib.patroni.open_dict", lambda **_: d)
    a = start("a", connect="127.0.0.1:7000", patronictl=patronictl)
    for name, write in WRITES.items():
        assert a.take_leader()
        caplog.clear()
        fail_next(d, error, applied=applied)
        if patronictl or name in ("acquire", "renew"):
            with pytest.raises(DCSError) as raised:
                write(a)
            assert isinstance(raised.value.__cause__, error), name
        else:
            assert not write(a) and "replidict: " in caplog.text, name


@pytest.mark.parametrize(
    ("section", "prefixes"), [({}, ("/service/test/",)), ({"copy": "false"}, ()), ({"copy": True}, None)]
)
def test_only_the_scope_is_copied_by_default(client, section, prefixes):
    dcs = client("a", **section)
    assert copy_of(dcs._dict).prefixes == prefixes
    assert dcs.attempt_to_acquire_leader() and dcs.get_cluster().leader.name == "a"


def test_writes_that_follow_a_failure_fit_into_one_pause(d, start, monkeypatch):
    """After a write has failed, the timeouts of the following ones add up to at most one `loop_wait`. Otherwise a
    primary would still be waiting for them when its leader key expires."""
    monkeypatch.setattr("replidict.contrib.patroni.open_dict", lambda **_: d)
    a = start("a", **MEMBER, loop_wait=10, retry_timeout=10)
    timeouts = []

    def fail(self, key, value, *, timeout, **_):
        timeouts.append(timeout)
        raise OutcomeUnknown("no majority")

    monkeypatch.setattr(type(d), "set", fail)
    for name in ("status", "failsafe", "history", "failover", "member"):
        WRITES[name](a)
    assert len(timeouts) == 5 and sum(timeouts[1:]) <= 10


@pytest.mark.slow
def test_patroni_notifies_systemd_without_its_library():
    """Once this store is installed, Patroni can notify systemd without systemd's Python library. The unit that Patroni
    ships has `Type=notify`."""
    program = "import patroni.daemon as p, replidict.contrib.patroni as r; r.install(); p.notify_systemd('READY=1')"
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"{folder}/notify")
        subprocess.run(
            [sys.executable, "-c", program], env=os.environ | {"NOTIFY_SOCKET": f"{folder}/notify"}, check=True
        )
        assert manager.recv(100, socket.MSG_DONTWAIT) == b"READY=1"


def test_without_a_majority_calls_fail_after_the_current_retry_timeout(start):
    """Without a majority, Patroni's calls raise `DCSError` after the `retry_timeout` that was set last."""
    with Cluster(3) as cluster:
        a = start("a", connect=[member.address for member in cluster[0].members()], retry_timeout=600)
        assert a.take_leader()
        seen = a.get_cluster()
        a.set_retry_timeout(0.1)
        cluster.partition([0], [1], [2])
        began = time.monotonic()
        for call in (a.get_cluster, a.attempt_to_acquire_leader, lambda: a.update_leader(seen, None)):
            with pytest.raises(DCSError):
                call()
        assert time.monotonic() - began < 20, "neither the old timeout nor the dict's default was used"


def test_only_changed_values_wake_patroni(cluster, client, monkeypatch):
    """Patroni's loop is woken by a change that matters to it, but not by renewals or by members' progress. The leader
    is not woken by its own position."""
    a = client("a")
    b = client("b")
    assert a.attempt_to_acquire_leader()
    assert a.watch(None, 60) and b.watch(None, 60)

    # The watching threads look at changes in order. When one has seen this key, it has dealt with all earlier ones.
    seen = []
    is_urgent = ReplidictDCS._is_urgent
    monkeypatch.setattr(ReplidictDCS, "_is_urgent", lambda dcs, e: seen.append(e.key) or is_urgent(dcs, e))

    def woken():
        """Return whether `a` and `b` were woken since the last call."""
        seen.clear()
        cluster[0].increment("/service/test/mark")
        wait_until(lambda: seen.count("/service/test/mark") == 2, "both have seen all changes")
        return a.watch(None, 0), b.watch(None, 0)

    for lsn in range(3):
        assert renew(a) and a.touch_member({"xlog_location": lsn}) and b.touch_member({"xlog_location": lsn})
    assert woken() == (False, False)
    assert renew(a, lsn=7)
    assert woken() == (False, True)
    assert b.set_config_value("{}")
    assert woken() == (True, True)

    # The leader key expires.
    cluster.clock.advance(700)
    assert woken() == (True, True)
    assert LEADER not in cluster[0]


def test_a_reload_applies_the_ttl_at_once_and_reports_what_needs_a_restart(cluster, client, caplog):
    """Reloading the configuration applies a new ttl at once, and wakes Patroni's loop. A change to the `replidict`
    section only logs that a restart is needed."""
    a = client("a")
    reloaded = {"ttl": 9000, "loop_wait": 1000, "retry_timeout": 60, "replidict": {"connect": [address_of(cluster)]}}
    a.reload_config(reloaded)
    assert a.watch(None, 0) and "Restart" not in caplog.text
    a.reload_config(reloaded | {"replidict": {"connect": "127.0.0.1:1"}})
    assert "Restart Patroni" in caplog.text and not a.watch(None, 0)
    assert a.take_leader() and cluster[0].ttl(LEADER) > 8000


def test_citus_groups_and_scopes_are_separate(cluster, client):
    """Each Citus group and each scope has its own leader key. The coordinator and a worker see each other's leaders,
    and deleting the worker's cluster leaves the others alone."""
    coordinator = client("c", group=0)
    worker = client("w", group=1)
    other = client("o", scope="test2")
    assert all(dcs.attempt_to_acquire_leader() for dcs in (coordinator, worker, other))
    seen = coordinator.get_cluster()
    assert (seen.leader.name, {group: each.leader.name for group, each in seen.workers.items()}) == ("c", {1: "w"})
    assert (worker.get_cluster().leader.name, worker.get_mpp_coordinator().leader.name) == ("w", "c")
    assert worker.delete_cluster()
    assert sorted(cluster[0]) == ["/service/test/0/leader", "/service/test2/leader"]


def test_a_client_waits_for_its_cluster_and_follows_one_that_was_created_again(start, tmp_path):
    """A Patroni client can start before its cluster, and works once that is up. It also follows a new cluster at the
    same address."""
    # Nothing listens at the address yet.
    [address] = free_addresses(1)
    a = start("a", connect=address, retry_timeout=0.2)
    with pytest.raises(DCSError, match=address):
        a.get_cluster()

    def acquires():
        try:
            return a.attempt_to_acquire_leader()
        except DCSError:
            return False

    a.set_retry_timeout(60)
    for directory in ("first", "second"):
        with ReplicatedDict(tmp_path / directory, address=address) as node:
            wait_until(acquires, "the client uses the new cluster")
            assert node.get(LEADER, linearizable=True) == "a"
            assert a.watch(None, 60)


def test_a_member_that_starts_alone_after_a_crash_is_woken_once_the_majority_is_back(start, tmp_path):
    """If a member restarts after a crash while its peer is down, its calls fail. `watch` wakes it when the majority is
    back, and again at the next change."""
    peers = free_addresses(2)
    section = {"data_dir": str(tmp_path / "a"), "address": peers[0], "peers": peers}
    other = partial(ReplicatedDict, tmp_path / "b", address=peers[1], peers=peers, timeout=60)
    with other():
        a = start("a", **section)
        assert a.take_leader()
    [node] = [each for each in psutil.process_iter(["cmdline"]) if section["data_dir"] in (each.info["cmdline"] or ())]

    # Crash the node process, and restart the member while its peer is down.
    node.kill()
    a.close()

    a = start("a", **section)
    a.set_retry_timeout(0.1)
    with pytest.raises(DCSError):
        a.get_cluster()
    with other() as b:
        assert a.watch(None, 60)
        del b[LEADER]
        assert a.watch(None, 60)


# -- the section ------------------------------------------------------------------------------------------------------


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("protection", "founding"),
    [("secret", "discover"), ("secret_file", "peers"), ("tls", "peers"), ("tls", "discover")],
)
def test_a_member_a_client_and_patronictl_share_a_cluster(start, tmp_path, certificates, protection, founding):
    """A Patroni that is a member, one that only connects, and patronictl all see the same leader, with each kind of
    credentials. patronictl creates no directory, and a wrong secret is a fatal error."""
    # Write the credentials for each kind of protection.
    (tmp_path / "secret").write_text(f"{SECRET}\n")
    tls = {name: str(getattr(certificates.good, name)) for name in ("cert", "key", "ca")}
    (tmp_path / "next").write_text("the next secret\n")
    files = [str(tmp_path / "secret"), str(tmp_path / "next")]
    common = {protection: {"secret": SECRET, "secret_file": files, "tls": tls}[protection]}
    [address] = free_addresses(1)
    section = {"address": address, founding: [address], **common}
    section |= {"voter_count": 1} if founding == "discover" else {}
    assert start("a", data_dir=str(tmp_path / "a"), **section).attempt_to_acquire_leader()

    assert start("b", connect=address, **common).get_cluster().leader.name == "a"
    assert start("test", patronictl=True, data_dir=str(tmp_path / "ctl"), **section).get_cluster().leader.name == "a"
    assert not (tmp_path / "ctl").exists()
    with ReplicatedDict.attach(tmp_path / "a") as attached:
        assert attached.get(LEADER, linearizable=True) == "a"
    with pytest.raises(PatroniFatalException, match="secret"):
        start("c", connect=address, secret="another secret")


@pytest.mark.parametrize(
    ("section", "message"),
    [
        (None, "give `data_dir` and `address`"),
        ("127.0.0.1:7000", "Expected `object`"),
        (MEMBER | {"peer": []}, "unknown field `peer`. The settings are data_dir, "),
        (MEMBER | {"connect": "127.0.0.1:7000"}, "`connect` is for a client, and `data_dir` for a member"),
        (MEMBER | {"peers": None}, "needs `peers`, `discover` or `join`"),
        (MEMBER | {"discover": "127.0.0.1:7001"}, "discover"),
        (MEMBER | {"peers": ["127.0.0.1:7001", "127.0.0.2:7001"]}, "has this machine as 127.0.0.1:7001"),
        (MEMBER | {"peers": ["127.0.0.1"]}, "peers"),
        (MEMBER | {"secret": "short"}, "secret"),
        (MEMBER | {"secret": 123456789}, r"Expected `str \| array \| null`, got `int` - at `\$.secret`"),
        (MEMBER | {"secret": SECRET, "secret_file": "file"}, "not both"),
        (MEMBER | {"secret_file": "missing"}, "`secret_file`: can't read"),
        (MEMBER | {"options": {"hartbeat": 1}}, "no setting hartbeat"),
        (MEMBER | {"options": {"heartbeat": -1}}, "heartbeat"),
        ({"connect": ["localhost"]}, "host:port"),
        ({"connect": "127.0.0.1:7000", "tls": {"cert": "missing", "key": "k", "ca": "c"}}, "`tls.cert`: can't read"),
    ],
)
def test_wrong_settings_are_explained(section, message):
    with pytest.raises((ValueError, SecurityError), match=message):
        Section.parse(section).check()


def test_every_setting_has_an_environment_variable(monkeypatch):
    """Each setting of the `replidict` section can be given as a `PATRONI_REPLIDICT_...` variable, and is converted to
    its type. Reading the variables removes them from the environment."""
    variables = {
        "DATA_DIR": "data", "ADDRESS": "a:1", "DISCOVER": "a:1, b:1", "VOTER_COUNT": "3", "SECRET": "12345678",
        "INSECURE": "false", "OPTIONS_ELECTION_TIMEOUT": "2", "LISTEN": "",
        "TLS_CERT": "/c", "TLS_KEY": "/k", "TLS_CA": "/ca", "TLS_NAMES": "x,y",
    }  # fmt: skip
    for name, value in variables.items():
        monkeypatch.setenv(f"PATRONI_REPLIDICT_{name}", value)
    arguments = Section.parse(pop_environment()).arguments()
    tls = arguments.pop("tls")
    assert (tls.cert, tls.key, tls.ca, list(tls.names)) == ("/c", "/k", "/ca", ["x", "y"])
    assert arguments == {
        "token": None,
        "path": "data", "share": True, "address": "a:1", "discover": ["a:1", "b:1"], "voter_count": 3,
        "secret": "12345678", "insecure": False, "options": Options(election_timeout=2),
    }  # fmt: skip
    assert "PATRONI_REPLIDICT_SECRET" not in os.environ


# -- the launchers ----------------------------------------------------------------------------------------------------


def launch(command, *arguments, before="", **variables):
    """Run a launcher, after the statements in `before`. Returns its exit status and all its output."""
    line = [sys.executable, "-c", f"import sys\n{before}\n{script_of(command)}", *map(str, arguments)]
    done = subprocess.run(line, env=os.environ | variables, capture_output=True, text=True, timeout=120)
    return done.returncode, done.stdout + done.stderr


@pytest.fixture
def patroni_yml(tmp_path):
    """A function that writes a configuration. Patroni's validator only needs PostgreSQL's programs to exist."""
    (programs := tmp_path / "bin").mkdir()
    for name in ("pg_ctl", "initdb", "pg_controldata", "pg_basebackup", "postgres", "pg_isready"):
        (programs / name).touch(0o755)

    def write(section, **more):
        config = configuration("a", tmp_path, section, programs)
        for part in (config["restapi"], config["postgresql"]):
            part["connect_address"] = "db.example:1"  # the validator refuses loopback; nothing connects to this
        (tmp_path / "patroni.yml").write_text(yaml.safe_dump(config | more))
        return tmp_path / "patroni.yml"

    return write


@pytest.mark.exhaustive
def test_validate_config_checks_the_section_and_the_rest(patroni_yml, tmp_path):
    """`--validate-config` accepts a valid file without starting a node. It reports errors both in the `replidict`
    section and elsewhere, and doesn't show the secret."""
    section = MEMBER | {"data_dir": str(tmp_path / "node"), "secret": SECRET}
    assert launch("replidict-patroni", "--validate-config", patroni_yml(section)) == (0, "")
    assert not (tmp_path / "node").exists()

    file = patroni_yml(section, scope=1)
    status, output = launch("replidict-patroni", "--validate-config", file, PATRONI_REPLIDICT_ADDRESS="nowhere")
    assert status == 1 and "scope 1 is not a string" in output and "bad address 'nowhere'" in output
    assert SECRET not in output


@pytest.mark.exhaustive
def test_patroni_refuses_two_stores(patroni_yml):
    status, output = launch("replidict-patroni", patroni_yml(MEMBER, etcd3={"host": "127.0.0.1:1"}))
    assert status == 1 and "Traceback" not in output
    assert output.endswith("Error: replidict: the section `etcd3` configures another store: remove one of the two\n")


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--validate-config"]])
def test_a_directory_that_patroni_may_delete_is_refused(patroni_yml, tmp_path, flags):
    file = patroni_yml(MEMBER | {"data_dir": str(tmp_path / "postgresql" / "replidict")})
    status, output = launch("replidict-patroni", *flags, file)
    assert status == 1 and "inside PostgreSQL's data directory" in output
    assert not (tmp_path / "postgresql").exists()


@pytest.mark.slow
def test_validate_config_names_the_section_if_there_is_no_store(patroni_yml):
    """If the name of the `replidict` section is misspelled, `--validate-config` fails and says that the section is
    missing."""
    file = patroni_yml(MEMBER)
    file.write_text(file.read_text().replace("replidict:", "replidct:"))
    assert launch("replidict-patroni", "--validate-config", file) == (
        1,
        "replidict: this section is missing, and no other store is configured\n",
    )


def test_closing_the_dict_at_exit_logs_no_warning(start, tmp_path, monkeypatch, caplog):
    """If the dict is closed under a running Patroni store, as happens at exit, the store's watching thread ends without
    logging anything."""
    peers = free_addresses(2)
    with ReplicatedDict(tmp_path / "a", address=peers[0], peers=peers) as d:
        monkeypatch.setattr("replidict.contrib.patroni.open_dict", lambda **_: d)
        start("a", **MEMBER)
        [waking] = [thread for thread in threading.enumerate() if thread.name == "replidict-patroni"]
    waking.join()
    assert not [record for record in caplog.records if record.name == "replidict.contrib.patroni"]


@pytest.mark.exhaustive
def test_patronictl_needs_only_environment_variables(cluster, client, tmp_path):
    """`replidict-patronictl` works without a configuration file, given only environment variables. With a wrong secret,
    it fails without a traceback."""
    assert client("a").set_config_value('{"ttl": 45}')
    variables = {"PATRONI_REPLIDICT_CONNECT": address_of(cluster), "XDG_CONFIG_HOME": str(tmp_path)}
    assert launch("replidict-patronictl", "edit-config", "test", "--force", "-s", "ttl=50", **variables)[0] == 0
    assert json.loads(cluster[0]["/service/test/config"]) == {"ttl": 50}

    status, output = launch("replidict-patronictl", "list", "test", **variables, PATRONI_REPLIDICT_SECRET=SECRET)
    assert status == 1 and "secret" in output and "Traceback" not in output


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("command", ["replidict-patroni", "replidict-patronictl"])
def test_the_launchers_say_what_to_install(command):
    for before in ("sys.modules['patroni'] = None", "import patroni.version as v; v.__version__ = '4.10.0'"):
        status, output = launch(command, "--help", before=before)
        assert status == 1 and output.startswith("This command needs Patroni")
        assert output.endswith("pip install '.[patroni]'\n")


def test_the_launchers_accept_the_series_that_the_extra_allows():
    """Otherwise pip could install a Patroni that the launchers refuse."""
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    [requirement] = map(Requirement, project["optional-dependencies"]["patroni"])
    all_series = ["4.0", "4.1", "5.0", "5.1", "6.0"]
    assert tuple(series for series in all_series if f"{series}.99" in requirement.specifier) == TESTED
