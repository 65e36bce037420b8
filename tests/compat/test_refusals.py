"""A node, program or command from before 2.0.0 is refused. Both sides say why, and the cluster goes on."""

import re
import shutil
import subprocess
import sys
from functools import partial

import pytest

from replidict import NotCommitted, ReplicatedDict, ReplidictError, StorageError
from replidict.api.internals import core_of, let_attach
from replidict.testing.cluster import free_addresses
from replidict.version import OLDEST, THIS
from tests.compat.old_release import PEERS, sources
from tests.support.clusters import cluster, wait_until
from tests.support.command import run
from tests.support.internals import runner_of
from tests.support.processes import ROOT, Process, equal_copies, leader, start_all

pytestmark = pytest.mark.slow

TOO_OLD = ["1.3.3", "0.6.0"]
SHARES = pytest.mark.skipif(sys.platform == "win32", reason="earlier releases can't share a dict there")


def refusal_of(release):
    return (
        f"runs replidict {release}, and replidict {THIS.version} works only with {OLDEST.version} and later: upgrade it"
    )


def test_the_oldest_release_that_is_accepted_is_the_first_of_its_level():
    """All earlier ones have a lower feature level."""
    assert PEERS[0] == OLDEST.version == "2.0.0"


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("release", TOO_OLD)
@pytest.mark.parametrize(
    "program",
    [
        pytest.param("len(ReplicatedDict.connect(address, timeout=5))", id="connect"),
        pytest.param("len(ReplicatedDict(path, share=True, timeout=5))", id="share", marks=SHARES),
        pytest.param("ReplicatedDict(path + '-new', address=free, join=address, timeout=5)", id="join"),
        pytest.param("main(['set', 'k', 'old', '--node', address])", id="command"),
    ],
)
def test_an_old_program_is_refused(tmp_path, caplog, release, program):
    """The program fails with the reason, and the node logs it. Its leader, members and data stay as they are."""
    header = "import sys; from replidict import ReplicatedDict; path, address, free = sys.argv[1:]\n"
    if program.startswith("main"):
        header += f"from replidict.{'cli' if release == '1.3.3' else 'command'}.main import main\n"
    with cluster(tmp_path, 1, timeout=60) as (node,):
        let_attach(node)
        node["k"] = "new"
        before = node.status()
        command = [sys.executable, "-c", header + program, runner_of(node).path, before.address, *free_addresses(1)]
        done = subprocess.run(command, cwd=sources(release), capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode != 0 and refusal_of(release) in done.stderr, done.stderr
        wait_until(lambda: refusal_of(release) in caplog.text, "the node has logged it", 10)
        after = node.status()
        assert (after.term, after.peers, after.level_waits_for, dict(node)) == (before.term, (), None, {"k": "new"})


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("release", TOO_OLD)
def test_an_old_member_is_refused(tmp_path, capfd, release):
    """A member that is upgraded past 2.0.0 and the old members name each other's release. The old ones go on without
    it, until the upgraded ones are the majority."""
    addresses = free_addresses(3)
    nodes = [Process(tmp_path / f"n{n}", own, set(addresses) - {own}, timeout=60) for n, own in enumerate(addresses)]
    try:
        for node in nodes:
            node.tree = sources(release)
        start_all(nodes)
        old_leader = leader(nodes)
        old_leader.do("set", "k", 1)
        equal_copies(nodes)
        term = old_leader.status()["term"]
        first, second = (node for node in nodes if node is not old_leader)
        upgrade(first)
        wait_until(lambda: refusal_of(release) in str(first.status()["waiting_for"]), "the new node says why", 30)
        logged = []

        def has_old_leader_logged():
            logged.append(capfd.readouterr().err)
            return re.search(rf"^{old_leader.address}: .*{refusal_of(release)}", "".join(logged), re.MULTILINE)

        wait_until(has_old_leader_logged, "the old node says why", 30)
        assert old_leader.do("increment", "k") == 2 and old_leader.status()["term"] == term

        upgrade(second)
        assert first.do("increment", "k") == 3
        upgrade(old_leader)
        assert equal_copies(nodes) == {"k": 3}
    finally:
        for node in nodes:
            node.kill()


def upgrade(node):
    node.close()
    node.tree = ROOT
    node.start()


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("release", TOO_OLD)
def test_an_old_node_is_refused(tmp_path, release):
    """A program or command of this release names the node that has to be upgraded."""
    (address,) = free_addresses(1)
    node = Process(tmp_path, address)
    node.tree = sources(release)
    try:
        node.start()
        with pytest.raises(ReplidictError, match=f"{address} {refusal_of(release)}"):
            ReplicatedDict.connect(address, timeout=2)
        done = run(address, "set", "k", "v")
        assert done.exit_code != 0 and refusal_of(release) in done.stderr
        assert node.snapshot() == {}
    finally:
        node.kill()


def test_a_program_cannot_write_to_a_node_at_level_7(tmp_path, caplog):
    """It can read. Its writes, and the command `lock`, fail with what holds the level. A call without a timeout logs
    that, and goes on once the level has risen."""
    (address,) = free_addresses(1)
    node = Process(tmp_path, address, options={"max_feature_level": 7})
    node.tree = sources("2.0.0")
    why = "has max_feature_level=7: to finish the upgrade"
    try:
        node.start().do("set", "k", 1)
        command = [sys.executable, "-m", "replidict", "lock", "x", "--node", address, "--timeout", "3", "--", "true"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode != 0 and why in done.stderr

        with ReplicatedDict.connect(address, timeout=60) as d:
            assert d.get("k", linearizable=True) == 1 and not d.wait_ready(0.1)
            core = core_of(d)
            core.timeout = core.copy.timeout = 0.5  # only now, because connecting may take longer
            for call in (partial(d.set, "k", 2), d.lease):
                with pytest.raises(NotCommitted, match=why):
                    call()
            leadership = d.run_as_leader("cron", lambda held: held.lost.wait())
            wait_until(lambda: re.search(f"'cron' waits.*{why}", caplog.text), "the candidate says why")
            node.close()
            node.use_options()
            node.wait_for_programs(0)
            node.start()
            wait_until(lambda: leadership.is_leader, "the candidate leads")
    finally:
        node.kill()


@pytest.mark.parametrize("origin", ["restore", "copy"])
def test_an_old_node_that_may_have_the_same_dict_is_not_taken_for_silence(tmp_path, origin):
    """A restored node, or a copy of a directory at a new address, doesn't open beside it. It opens once that node has
    stopped."""
    old_address, address = addresses = free_addresses(2)
    old = Process(tmp_path / "old", old_address)
    old.tree = sources("1.3.3")
    old.discover([old_address], voter_count=1)
    open_new = partial(ReplicatedDict, tmp_path / "new", address=address, discover=addresses, voter_count=1, timeout=60)
    try:
        old.start().do("set", "k", 1)
        old.close()
        if origin == "copy":
            shutil.copytree(old.path, tmp_path / "new")
        else:
            ReplicatedDict.restore(old.path, tmp_path / "new", address=address)
        old.start()
        with pytest.raises(StorageError, match=f"was not opened.*{refusal_of('1.3.3')}"):
            open_new()
    finally:
        old.kill()
    with open_new() as d:
        assert d["k"] == 1


@SHARES
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("release", "options", "why"),
    [
        ("1.3.3", {}, "Stop them all.*before 2.0.0"),
        ("0.6.0", {}, "Stop them all.*before 2.0.0"),
        ("2.0.0", {"max_feature_level": 7}, "Stop them all.*Finish the upgrade to level 8 first"),
    ],
)
def test_an_old_shared_node_is_refused(tmp_path, release, options, why):
    """A program of this release doesn't attach to it, and says to restart the programs."""
    program = (
        "import sys; from replidict import Options, ReplicatedDict\n"
        f"with ReplicatedDict(sys.argv[1], share=True, options=Options(**{options}), timeout=60) as d:\n"
        "    print(len(d), flush=True); sys.stdin.read()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", program, tmp_path], cwd=sources(release), **pipes) as old:
        assert old.stdout.readline() == "0\n"
        with pytest.raises(StorageError, match=why):
            ReplicatedDict(tmp_path, share=True, timeout=60)
