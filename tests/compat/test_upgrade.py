"""Upgrades a cluster from an earlier release to the current one, and runs both side by side, in real processes.

The old releases come from the project's history. The current nodes are told that `pop` needs the current feature level,
so it stands for whatever that level adds.
"""

import hashlib
import json
import os
import re
import select
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from replidict import NotCommitted, Options, ReplicatedDict
from replidict.fsm import commands as cmd
from replidict.node.feature_level import PROGRAMS_WAIT
from replidict.storage.directory import FILE_NAME
from replidict.storage.recovery import survivors
from replidict.testing.cluster import free_addresses
from replidict.version import LEVEL, OLDEST, __version__
from tests.compat import old_release
from tests.compat.old_release import EARLIER_LEVELS, LOWER, PREVIOUS
from tests.support.clusters import wait_until
from tests.support.processes import (
    ROOT,
    Process,
    Refused,
    equal_copies,
    leader,
    start_all,
    wait_for_equal_digests,
)
from tests.support.wire import SECRET

pytestmark = pytest.mark.slow

STANDSTILL = 10.0
"""The longest time without an acknowledged write, in seconds: twenty election timeouts, because machines may be
busy."""


class Nodes:
    """The processes of a test."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.made: list[Process] = []
        self.on_open: list[tuple[str, str]] = []
        self.programs_wait = 0.0
        self.secret: str | None = None

    def new(self, release: str | None, address: str | None = None, peers: Iterable[str] = ()) -> Process:
        """Return a node that is not started yet. If `release` is None, it will run the current one."""
        node = Process(self._root / f"n{len(self.made)}", address, peers, on_open=self.on_open)
        node.wait_for_programs(self.programs_wait)
        if self.secret is not None:
            node.protect(self.secret)
        node.tree = ROOT if release is None else old_release.sources(release)
        self.made.append(node)
        return node

    def cluster(self, addresses: list[str], release: str = LOWER) -> list[Process]:
        """Start a cluster of an earlier release, and wait until it has that release's feature level."""
        nodes = [self.new(release, each, [other for other in addresses if other != each]) for each in addresses]
        start_all(nodes)
        wait_until_raised(*nodes, level=EARLIER_LEVELS[release])
        return nodes


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Nodes]:
    yield (nodes := Nodes(tmp_path))
    for node in nodes.made:
        node.kill()


def upgrade(node: Process, *, kill: bool) -> None:
    if kill:
        node.kill()
    else:
        node.close()
    node.tree = ROOT
    start_all([node])
    node.do("have_pop_need_the_present_level")


class Load:
    """Writes and increments through every running node, one call at a time on each, and records what was
    acknowledged."""

    def __init__(self, nodes: list[Process]) -> None:
        self.acknowledged: dict[str, int] = {}
        self.incremented = 0
        self.doubtful = 0
        self.longest_standstill = 0.0
        self._last = time.monotonic()
        self._mutex = threading.Lock()
        self._over = threading.Event()
        self._threads = [threading.Thread(target=self._write, args=(number, node)) for number, node in enumerate(nodes)]

    def _write(self, number: int, node: Process) -> None:
        count = 0
        while not self._over.is_set():
            count += 1
            answer = node.call("set", f"{number}-{count}", count)
            added = node.call("increment", "sum")
            now = time.monotonic()
            with self._mutex:
                self.incremented += added.ok
                self.doubtful += not (added.ok or added.surely_not)
                if answer.ok:
                    self.acknowledged[f"{number}-{count}"] = count
                    self.longest_standstill = max(self.longest_standstill, now - self._last)
                    self._last = now
            if not answer.ok:
                self._over.wait(0.05)  # its process is being replaced

    def wait_for_writes(self) -> None:
        """Wait until a hundred more writes have been acknowledged."""
        acknowledged = len(self.acknowledged)
        wait_until(lambda: len(self.acknowledged) > acknowledged + 100, "writes go on")

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join(120)


def wait_until_raised(*nodes: Process, level: int = LEVEL) -> None:
    wait_until(lambda: all(node.status()["feature_level"] == level for node in nodes), "the level is raised")


def refusal_of_new_write(node: Process) -> str:
    """Return the error of a write that needs the current feature level."""
    answer = node.call("pop", "no such key", None)
    assert answer.error == "NotCommitted", answer
    return answer.message


@pytest.mark.exhaustive
@pytest.mark.parametrize("releases", [(PREVIOUS, None, PREVIOUS), (None, PREVIOUS, None)], ids=["one new", "two new"])
def test_a_mixed_cluster_fails_over(make: Nodes, releases: tuple[str | None, ...]) -> None:
    """Whichever node leads and is killed, the other two elect a leader and keep every write."""
    addresses = sorted(free_addresses(3))  # so that a new node meets an old one with a lower and a higher address
    nodes = make.cluster(addresses, PREVIOUS)
    for node, release in zip(nodes, releases, strict=True):
        if release is None:
            upgrade(node, kill=False)
    for killed in nodes:
        killed.do("transfer_leadership", killed.address)
        killed.do("increment", "writes")
        killed.kill()
        leader(nodes).do("increment", "writes")
        start_all([killed])
    assert equal_copies(nodes) == {"writes": 6}


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("leader_first", [True, False], ids=["leader first", "leader last"])
def test_a_cluster_is_upgraded_node_by_node_under_load(make: Nodes, leader_first: bool) -> None:
    """While old and new nodes run side by side, no acknowledged write is lost, all copies are equal, and writes stop
    for no longer than an election takes. Until the last node is upgraded, writes that the old nodes don't know are
    refused, and the error names these nodes and their release. After that, they work on every node."""
    nodes = make.cluster(free_addresses(3))
    first = leader(nodes)
    order = [first, *(node for node in nodes if node is not first)]
    if not leader_first:
        order.reverse()
    with Load(nodes) as load:
        for number, node in enumerate(order):
            upgrade(node, kill=number != 1)
            old = order[number + 1 :]

            # While old nodes remain, each upgraded node refuses a write that they don't know.
            for new in order[: number + 1] if old else []:
                text = refusal_of_new_write(new)
                assert any(f"{each.address} runs replidict {LOWER}" in text for each in old), text
                assert new.status()["feature_level"] == LEVEL - 1

        # With all nodes upgraded, that write works everywhere.
        wait_until_raised(*nodes)
        for node in nodes:
            assert node.do("pop", "no such key", "nothing") == "nothing"
        load.wait_for_writes()
    assert load.longest_standstill < STANDSTILL
    found = equal_copies(nodes)
    wait_for_equal_digests(nodes)
    assert load.acknowledged.items() <= found.items()
    assert load.incremented <= found["sum"] <= load.incremented + load.doubtful

    # The data and the level survive a restart.
    for node in nodes:
        node.close()
    start_all(nodes)
    assert equal_copies(nodes) == found
    assert {node.status()["feature_level"] for node in nodes} == {LEVEL}


OLD_PROGRAM = f"""
import sys, replidict
Dict, how, where = replidict.ReplicatedDict, sys.argv[1], sys.argv[2:]
def opening():
    if how == "connect":
        return Dict.connect(where, secret={SECRET!r}, timeout=60)
    return Dict(where[0], share=True, timeout=60)
with opening() as d:
    print(replidict.__version__, flush=True)
    for line in sys.stdin:
        print(eval(line), flush=True)
"""


def old_program_command(*arguments: object) -> list[str]:
    return [sys.executable, "-c", OLD_PROGRAM, *map(str, arguments)]


@contextmanager
def old_program(*arguments: object, release: str = LOWER) -> Iterator[Callable[[str], str]]:
    """Run a program of an earlier release. Yields a function that has it evaluate an expression with its dict `d`."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(old_program_command(*arguments), cwd=old_release.sources(release), **pipes) as process:

        def evaluate(expression: str) -> str:
            print(expression, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        assert process.stdout.readline() == f"{release}\n"
        yield evaluate
    assert process.returncode == 0


@pytest.mark.exhaustive
def test_programs_of_both_releases_live_through_an_upgrade(make: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Connected and attached programs of either release work with nodes of either. The level rises only after the last
    old program has gone, and everything says what it waits for. From then on, old programs are told to upgrade."""
    make.secret = SECRET
    monkeypatch.setenv("REPLIDICT_SECRET", SECRET)

    # Pretend that `pop` needs the newest level, so that it is refused until the level rises.
    monkeypatch.setattr(cmd.Take, "level", LEVEL)
    make.on_open = [("replidict.api.internals", "let_attach")]
    make.programs_wait = PROGRAMS_WAIT
    addresses = free_addresses(3)
    nodes = make.cluster(addresses)
    with (
        ReplicatedDict.connect(addresses, secret=SECRET, timeout=60) as connected,
        ReplicatedDict(nodes[1].path, share=True, timeout=60) as attached,
    ):

        def assert_waits_for(text: str) -> None:
            for d in (connected, attached):
                wait_until(lambda: re.search(text, str(d.status().level_waits_for)), text)  # noqa: B023
                with pytest.raises(NotCommitted, match=f"needs feature level {LEVEL}.*{text}"):
                    d.pop("k", None, timeout=3600)

        with ExitStack() as running:
            # Start two programs of the old release. Each is a function that evaluates an expression in that program.
            old = [
                running.enter_context(old_program(*how)) for how in (["connect", *addresses], ["share", nodes[0].path])
            ]
            connected["k"] = 0
            attached["k"] = 0
            assert_waits_for("runs an earlier release: upgrade")

            # Upgrade the nodes one by one. After each, all four programs can increment a counter.
            for number, node in enumerate(nodes):
                upgrade(node, kill=number == 1)
                totals = [int(evaluate("d.increment('k')")) for evaluate in old]
                totals += [d.increment("k") for d in (connected, attached)]
                assert totals == [4 * number + step for step in (1, 2, 3, 4)]

            # Now only the old programs hold the level down.
            wait_until(
                lambda: "waits until" not in str(nodes[2].status()["level_waits_for"]), "only programs hold it", 60
            )
            assert_waits_for(rf"serves programs that run replidict {LOWER} \(.*a process on ")
            assert f"{addresses[0]} serves programs" in command(ROOT, nodes[2], "status").stdout
            for evaluate in old:
                answer = evaluate("d.increment('k') > 12, d.status().feature_level, len(d.members())")
                assert answer == f"(True, {LEVEL - 1}, 3)"

        # The old programs have ended, so the level rises after a wait.
        assert_waits_for("waits until it has run for 15 s without a program")
        wait_until(lambda: connected.status().feature_level == attached.status().feature_level == LEVEL, "raised", 60)
        assert (connected.pop("k"), attached.pop("k", None), attached.status().level_waits_for) == (14, None, None)

    # Old programs that come now are refused, but the old command still works.
    tree = old_release.sources(LOWER)
    for how in (["connect", *addresses], ["share", nodes[0].path]):
        late = subprocess.run(old_program_command(*how), cwd=tree, input=b"len(d)", capture_output=True, check=False)
        assert re.search(f"this program has release {LOWER} of replidict.*upgrade it", late.stderr.decode()), late
    assert f"level {LEVEL}" in command(tree, nodes[0], "status").stdout, "the old command needs no log"


@pytest.mark.exhaustive
@pytest.mark.parametrize("release", old_release.PEERS)
def test_a_limit_does_not_hold_back_the_level_of_an_older_leader(make: Nodes, release: str) -> None:
    """An old node leads a new one in a cluster with a low level. The new node's `max_feature_level` is the old
    release's level, and the cluster reaches that level."""
    first, second = free_addresses(2)
    old = make.new(release, first, [second])
    new = make.new(release, second, [first])
    low = EARLIER_LEVELS[release] - 1
    new.use_options(max_feature_level=low)
    start_all([old, new])
    wait_until_raised(old, new, level=low)
    new.close()
    new.tree = ROOT
    new.use_options(max_feature_level=EARLIER_LEVELS[release], election_timeout=5)  # so that the old node leads
    start_all([old, new])
    wait_until_raised(old, new, level=EARLIER_LEVELS[release])


@pytest.mark.exhaustive
def test_an_upgraded_cluster_adopts_discover_under_load(make: Nodes) -> None:
    """One node gets `discover=` with its upgrade, and the others in a second restart. Then the cluster replaces its
    killed leader with a standby, and survives another kill. Nobody runs a command, and no write is lost."""
    addresses = free_addresses(4)
    nodes = make.cluster(addresses[:3])
    standby = make.new(None, addresses[3])
    with Load(nodes) as load:
        nodes[0].discover(addresses, 3, replace_after=3)
        for node in nodes:
            upgrade(node, kill=False)
            node.do("set", "upgraded", node.address)
        wait_until_raised(*nodes)
        for node in nodes[1:]:
            assert nodes[0].status()["voter_count"] is None
            node.discover(addresses, 3, replace_after=3)
            upgrade(node, kill=False)
            node.do("set", "discovers", node.address)
        wait_until(lambda: all(node.status()["voter_count"] == 3 for node in nodes), "the cluster has adopted it")
        standby.discover(addresses, 3, replace_after=3)
        start_all([standby])
        wait_until(lambda: standby.status()["standbys"] == [standby.address], "the new node is a standby")

        lost = leader(nodes)
        lost.kill()
        second, last = (node for node in nodes if node is not lost)
        wait_until(lambda: last.status()["standbys"] == [lost.address], "the standby has its vote")
        second.kill()
        acknowledged = len(load.acknowledged)
        wait_until(lambda: len(load.acknowledged) > acknowledged + 20, "writes go on")
    assert load.longest_standstill < STANDSTILL
    found = equal_copies([last, standby])
    assert load.acknowledged.items() <= found.items()
    assert load.incremented <= found["sum"] <= load.incremented + load.doubtful


WRITER = f"""
import json, select, sys, replidict
name, copy, *addresses = sys.argv[1:]
with replidict.ReplicatedDict.connect(addresses, copy=json.loads(copy), secret={SECRET!r}, timeout=120) as d:
    count = 0
    while True:
        count += 1
        d.set(f"{{name}}/{{count}}", count, ttl=3600)
        assert d.increment(name) == d[name] == count
        if select.select([sys.stdin], [], [], 0.3)[0]:
            line = sys.stdin.readline()  # before answering, or it could buffer the next line, unseen by select
            print(count, flush=True)
            if not line:
                break
"""


@contextmanager
def writers(tree: Path, name: str, addresses: list[str], counts: dict[str, int]) -> Iterator[Callable[[], None]]:
    """Run a program with each kind of copy. Each writes all the time, and fails at its first error. Yields a function
    that waits until all have written again. At the end, `counts` has how many writes each has made."""
    copies = {f"{name} full": True, f"{name} partial": [f"{name} partial"], f"{name} none": False}
    with ExitStack() as stack:
        programs = {}
        for key, copy in copies.items():
            arguments = [sys.executable, "-c", WRITER, key, json.dumps(copy), *addresses]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            programs[key] = stack.enter_context(subprocess.Popen(arguments, cwd=tree, **pipes))
            stack.callback(programs[key].kill)

        def wait_for_writes() -> None:
            for key, program in [*programs.items()] * 2:
                print(file=program.stdin, flush=True)
                assert select.select([program.stdout], [], [], 300)[0], f"the program {key!r} hangs"
                assert program.stdout.readline(), f"the program {key!r} has failed"

        wait_for_writes()
        yield wait_for_writes
        for key, program in programs.items():
            counts[key] = int(program.communicate(timeout=120)[0])


@pytest.mark.exhaustive
@pytest.mark.parametrize("release", old_release.PEERS)
def test_a_cluster_is_upgraded_rolled_back_and_upgraded_for_good(make: Nodes, release: str) -> None:
    """With `max_feature_level`, a fully upgraded cluster can be rolled back and upgraded again. Connected programs of
    both releases get no error in the meantime, and each of their writes is applied once."""
    make.secret = SECRET
    addresses = free_addresses(3)
    previous = old_release.sources(release)
    counts = dict[str, int]()
    nodes = make.cluster(addresses, release)
    level = EARLIER_LEVELS[release]

    def restart_all_with(tree: Path, *waits: Callable[[], None], **options: int) -> None:
        """Restart the nodes one by one with the code in `tree`, and wait for successful writes after each."""
        for node in nodes:
            node.kill() if node is nodes[1] else node.close()
            node.tree = tree
            node.use_options(**options)
            start_all([node])
            for wait_for_writes in waits:
                wait_for_writes()

    with writers(ROOT, "new", addresses, counts) as wait_for_new_writers:
        # Upgrade, but hold the level.
        with writers(previous, "before", addresses, counts) as wait_for_old_writers:
            restart_all_with(ROOT, wait_for_old_writers, wait_for_new_writers, max_feature_level=level)
        for node in nodes:
            wait_for_new_writers()
            assert node.status()["feature_level"] == level
            assert level == LEVEL or f"has max_feature_level={level}" in node.status()["level_waits_for"]

        # Roll back, and then upgrade without the limit.
        with writers(previous, "after", addresses, counts) as wait_for_old_writers:
            restart_all_with(previous, wait_for_old_writers, wait_for_new_writers)
            restart_all_with(ROOT, wait_for_old_writers, wait_for_new_writers)
        wait_until_raised(*nodes)
        wait_for_new_writers()

    # Each of the three groups has three writers. The dict has each writer's counter, and one key for each write.
    assert len(counts) == 9
    assert equal_copies(nodes) == counts | {f"{name}/{n}": n for name in counts for n in range(1, counts[name] + 1)}
    wait_for_equal_digests(nodes)


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", ["created", "restored", "restored from its history", "recovered"])
@pytest.mark.parametrize("release", old_release.PEERS)
def test_a_new_cluster_keeps_the_way_back_open(make: Nodes, release: str, tmp_path: Path, how: str) -> None:
    """With `max_feature_level`, an earlier release can open a directory that this one has created, restored or
    recovered."""
    node = make.new(release)
    options = Options(max_feature_level=EARLIER_LEVELS[release])
    first = tmp_path / "first" if "restored" in how else node.path
    with ReplicatedDict(first, options=options) as d:
        d.set("large", "x" * 100_000, ttl=3600)
        backup = d.backup(tmp_path / "backup").path
    if "restored" in how:
        ReplicatedDict.restore(backup if how == "restored" else first, node.path)
    elif how == "recovered":
        with survivors(node.path, []) as found:
            found.recover(None)
    with ReplicatedDict(node.path, options=options) as d:
        d["k"] = 1
        assert d.status().feature_level == EARLIER_LEVELS[release]
    assert node.start().snapshot() == {"large": "x" * 100_000, "k": 1}


@pytest.mark.exhaustive
@pytest.mark.parametrize(("release", "options"), [(PREVIOUS, {}), (LOWER, {"max_feature_level": LEVEL - 1})])
def test_the_way_back_under_load(make: Nodes, release: str, options: dict[str, int]) -> None:
    """A cluster is upgraded and rolled back node by node, while all its nodes write. That needs `max_feature_level`
    only if the earlier release has a lower level."""
    nodes = make.cluster(free_addresses(3), release)
    with Load(nodes) as load:
        for tree in (ROOT, old_release.sources(release)):
            for node in nodes:
                node.kill() if node is nodes[1] else node.close()
                node.tree = tree
                node.use_options(**options)
                start_all([node])
                load.wait_for_writes()
    found = equal_copies(nodes)
    wait_for_equal_digests(nodes)
    assert load.acknowledged.items() <= found.items()
    assert load.incremented <= found["sum"] <= load.incremented + load.doubtful


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("held_by", ["an option", "a program"])
def test_an_unfinished_upgrade_to_the_oldest_release_is_not_cut_short(make: Nodes, held_by: str) -> None:
    """Level 8 renames the locks of sub-dicts, so it must not come while a program of 1.3.3 holds one. An upgraded node
    of a cluster at level 7 reads, but is not ready, and its writes say what to finish. Even as the leader, it leaves
    the level alone, and the others go on writing. Once nothing holds the level, all nodes write."""
    make.secret = SECRET
    addresses = free_addresses(3)
    nodes = [make.new(OLDEST.version, own, set(addresses) - {own}) for own in addresses]
    upgraded, holder, other = nodes
    for node in (upgraded, holder):
        node.use_options(max_feature_level=7)
    start_all(nodes)
    with ExitStack() as program:
        why = "has max_feature_level=7"
        if held_by == "a program":
            why = "serves programs that run replidict 1.3.3"
            holder.close()
            holder.use_options()
            start_all([holder])
            evaluate = program.enter_context(old_program("connect", holder.address, release="1.3.3"))
            assert evaluate("(lock := d.sub('a/').lock('x')).acquire()") == "True"
        upgraded.close()
        upgraded.use_options()
        upgraded.tree = ROOT
        upgraded.start()

        refusal = rf"needs feature level 8.*has level 7.*2\.0\.0 is not finished: {holder.address} {why}"
        for count, leading in enumerate((other, upgraded), 1):
            wait_until(lambda: other.call("transfer_leadership", leading.address).ok, "it leads")  # noqa: B023
            assert other.do("increment", "k") == upgraded.do("get", "k", linearizable=True) == count
            assert not upgraded.do("wait_ready", 0.5)
            with pytest.raises(Refused, match=f"NotCommitted: .*{refusal}"):
                upgraded.do("set", "k", 0, timeout=0.5)

    holder.close()
    holder.use_options()
    start_all(nodes)
    assert upgraded.do("wait_ready", 60)
    assert [node.do("increment", "k") for node in nodes] == [3, 4, 5]
    wait_until_raised(*nodes, level=OLDEST.level)
    wait_for_equal_digests(nodes)


def file_hashes(path: Path) -> dict[str, str]:
    """Return the hashes of the files in a directory, without the lock and the files that SQLite makes anew each
    time."""
    names = (FILE_NAME, f"{FILE_NAME}-wal", "mark")
    return {name: hashlib.sha256((path / name).read_bytes()).hexdigest() for name in names if (path / name).exists()}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("release", "kill"),
    [("0.1.0", True), ("0.6.0", True), ("1.3.3", True), (LOWER, True), (LOWER, False)],
)
def test_a_downgrade_is_refused(make: Nodes, kill: bool, release: str) -> None:
    """An old release refuses to open a directory after the feature level was raised. The error says why, and the files
    stay unchanged, so the current release can open them again."""
    node = make.new(release)
    node.start()
    node.do("set", "k", 1)
    node.close()

    # Upgrade the node, which raises the level.
    node.tree = ROOT
    node.start()
    wait_until_raised(node)
    node.do("set", "k", 2)
    node.do("set", "large", "x" * 100_000)
    node.kill() if kill else node.close()

    # Try the old release again.
    before = file_hashes(node.path)
    node.tree = old_release.sources(release)
    with pytest.raises(Refused, match=r"StorageError: .*a newer release of replidict wrote it"):
        node.start()
    assert file_hashes(node.path) == before

    # The current release still has all the data.
    node.tree = ROOT
    node.start()
    assert node.snapshot() == {"k": 2, "large": "x" * 100_000}
    node.close()


def command(tree: Path, node: Process, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "replidict", *arguments, "--node", str(node.address)], cwd=tree, capture_output=True,
        env={**os.environ, "PYTHONPATH": str(tree)}, text=True, check=False,
    )  # fmt: skip


@pytest.mark.exhaustive
@pytest.mark.parametrize("release", old_release.PEERS)
def test_the_commands_of_both_releases_talk_to_nodes_of_both(make: Nodes, release: str) -> None:
    """The `replidict` command of either release can read from nodes of either release, and write to them. Neither node
    ignores `--fence` or a bound."""
    nodes = make.cluster(free_addresses(2), release)
    upgrade(nodes[1], kill=False)
    for tree in (ROOT, old_release.sources(release)):
        for node in nodes:
            lines = [
                command(tree, node, *arguments)
                for arguments in (["status"], ["members"], ["set", "k", "v", "--ttl", "900"], ["get", "k"])
            ]
            assert [each.returncode for each in lines] == [0] * 4, lines
            assert f"level {EARLIER_LEVELS[release]}" in lines[0].stdout and release in lines[1].stdout
            assert str(nodes[0].address) in lines[1].stdout and str(nodes[1].address) in lines[1].stdout
            assert nodes[1].do("ttl", "k") > 800
    old, new = (command(ROOT, node, "set", "k", "fenced", "--fence", "job:1") for node in nodes)
    assert (old.returncode, new.returncode) == (76, 76), "no fence is ignored"
    old, new = (command(ROOT, node, "increment", "n", "--maximum", "0") for node in nodes)
    refusal = "not allowed with maximum=0"
    assert (refusal if EARLIER_LEVELS[release] >= 10 else "knows no minimum or maximum") in old.stderr
    assert refusal in new.stderr


@pytest.mark.exhaustive
def test_an_old_release_can_not_join_a_raised_cluster(make: Nodes) -> None:
    """A node of an old release can't join after the feature level was raised, and the error says what to do. Once
    upgraded, it can join with the same directory."""
    nodes = make.cluster(free_addresses(3))
    for node in nodes:
        upgrade(node, kill=False)
    wait_until_raised(nodes[0])
    newcomer = make.new(LOWER, free_addresses(1)[0])
    newcomer.join(str(nodes[0].address))
    with pytest.raises(Refused, match=f"{newcomer.address} runs replidict {LOWER}.*level {LEVEL}: upgrade replidict"):
        newcomer.start()
    newcomer.tree = ROOT
    start_all([newcomer])
    nodes[0].do("set", "k", 1)
    assert equal_copies([*nodes, newcomer]) == {"k": 1}


@pytest.mark.exhaustive
def test_old_and_new_nodes_join_a_cluster_that_is_not_raised(make: Nodes) -> None:
    """A new node can join through an old member, and an old node through a new member. The feature level is not raised
    before all nodes are upgraded."""
    nodes = make.cluster(free_addresses(2))
    upgrade(nodes[1], kill=False)
    joiners = [make.new(release, free_addresses(1)[0]) for release in (None, LOWER)]
    for joiner, member in zip(joiners, nodes, strict=True):
        joiner.join(str(member.address))
        start_all([joiner])
    everybody = [*nodes, *joiners]
    nodes[0].do("set", "k", 1)
    assert equal_copies(everybody) == {"k": 1}

    # Now only the old joiner holds the level down.
    upgrade(nodes[0], kill=False)
    assert f"{joiners[1].address} runs replidict {LOWER}" in refusal_of_new_write(nodes[0])
    expected = {str(node.address): __version__ for node in everybody if node.tree == ROOT}
    expected[str(joiners[1].address)] = LOWER
    wait_until(lambda: releases(nodes[0]) == expected, "the leader has met everybody")
    upgrade(joiners[1], kill=True)
    wait_until_raised(*everybody)
    assert equal_copies(everybody) == {"k": 1}


def releases(node: Process) -> dict[str, str]:
    return {address: release for address, _, release in node.do("members")}
