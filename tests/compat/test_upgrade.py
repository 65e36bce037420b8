"""Upgrades a cluster from the previous release to the current one, and runs both side by side, in real processes.

The old releases come from the project's history. The current nodes are told that `pop` needs the current feature level,
so it stands for whatever that level adds.
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from replidict import NotCommitted, Options, ReplicatedDict, SecurityError
from replidict.machine import commands as cmd
from replidict.node.feature_level import PROGRAMS_WAIT
from replidict.storage.directory import FILE_NAME
from replidict.token_keys import new_token
from replidict.version import EARLIER_LEVELS, LEVEL, __version__
from tests.compat import old_release
from tests.support.clusters import wait_until
from tests.support.internals import copy_of
from tests.support.processes import ROOT, Process, Refused, equal_copies, leader, own_addresses, start_all
from tests.support.wire import SECRET

pytestmark = pytest.mark.slow

PREVIOUS = "0.4.0"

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

    def cluster(self, addresses: list[str], release: str = PREVIOUS) -> list[Process]:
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
        self.incremented, self.doubtful = 0, 0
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


def refused(node: Process) -> str:
    """Return the error of a write that needs the current feature level."""
    answer = node.call("pop", "no such key", None)
    assert answer.error == "NotCommitted", answer
    return answer.message


@pytest.mark.parametrize("leader_first", [True, False], ids=["leader first", "leader last"])
def test_a_cluster_is_upgraded_node_by_node_under_load(make: Nodes, leader_first: bool) -> None:
    """While old and new nodes run side by side, no acknowledged write is lost, all copies are equal, and writes stop
    for no longer than an election takes. Until the last node is upgraded, writes that the old nodes don't know are
    refused, and the error names these nodes and their release. After that, they work on every node."""
    nodes = make.cluster(own_addresses(3))
    first = leader(nodes)
    order = [first, *(node for node in nodes if node is not first)]
    if not leader_first:
        order.reverse()
    with Load(nodes) as load:
        for number, node in enumerate(order):
            upgrade(node, kill=number != 1)
            old = order[number + 1 :]
            for new in order[: number + 1] if old else []:
                text = refused(new)
                assert any(f"{each.address} runs replidict {PREVIOUS}" in text for each in old), text
                assert new.status()["feature_level"] == LEVEL - 1
        wait_until_raised(*nodes)
        for node in nodes:
            assert node.do("pop", "no such key", "nothing") == "nothing"
        acknowledged = len(load.acknowledged)
        wait_until(lambda: len(load.acknowledged) > acknowledged + 100, "writes go on")
    assert load.longest_standstill < STANDSTILL
    found = equal_copies(nodes)
    assert load.acknowledged.items() <= found.items()
    assert load.incremented <= found["sum"] <= load.incremented + load.doubtful
    for node in nodes:
        node.close()
    start_all(nodes)
    assert equal_copies(nodes) == found
    assert {node.status()["feature_level"] for node in nodes} == {LEVEL}


OLD_PROGRAM = f"""
import sys, replidict
assert replidict.__version__ == "{PREVIOUS}"
Dict, how, where = replidict.ReplicatedDict, sys.argv[1], sys.argv[2:]
def opening():
    if how == "connect":
        return Dict.connect(where, secret={SECRET!r}, timeout=60)
    return Dict(where[0], share=True, timeout=60)
with opening() as d:
    print("open", flush=True)
    for line in sys.stdin:
        print(eval(line), flush=True)
"""


def old_program_command(*arguments: object) -> list[str]:
    return [sys.executable, "-c", OLD_PROGRAM, *map(str, arguments)]


@contextmanager
def old_program(*arguments: object) -> Iterator[Callable[[str], str]]:
    """Run a program of the previous release. Yields a function that has it evaluate an expression with its dict `d`."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(old_program_command(*arguments), cwd=old_release.sources(PREVIOUS), **pipes) as process:

        def evaluate(expression: str) -> str:
            print(expression, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        assert process.stdout.readline() == "open\n"
        yield evaluate
    assert process.returncode == 0


def test_programs_of_both_releases_live_through_an_upgrade(
    make: Nodes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Connected and attached programs of either release work with nodes of either. The level rises only after the last
    old program has gone, and everything says what it waits for. From then on, old programs are told to upgrade.
    The cluster has a secret. With the old release it doesn't encrypt, which is logged, and refused on request."""
    make.secret = SECRET
    monkeypatch.setenv("REPLIDICT_SECRET", SECRET)
    monkeypatch.setattr(cmd.Take, "level", LEVEL)
    make.on_open, make.programs_wait = [("replidict.api.internals", "let_attach")], PROGRAMS_WAIT
    addresses = own_addresses(3)
    nodes = make.cluster(addresses)
    with pytest.raises(SecurityError, match=f"require_encryption=True, and .* runs replidict {PREVIOUS}"):
        ReplicatedDict.connect(addresses, secret=SECRET, timeout=60, options=Options(require_encryption=True))
    with pytest.raises(SecurityError, match="has no access tokens: upgrade"):
        ReplicatedDict.connect(addresses, token=new_token(), timeout=60)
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
            old = [
                running.enter_context(old_program(*how)) for how in (["connect", *addresses], ["share", nodes[0].path])
            ]
            connected["k"] = attached["k"] = 0
            wait_until(lambda: "signed, but not encrypted" in caplog.text, "the program has warned")
            assert_waits_for(f"runs replidict {PREVIOUS}: upgrade")
            for number, node in enumerate(nodes):
                upgrade(node, kill=number == 1)
                totals = [int(evaluate("d.increment('k')")) for evaluate in old]
                totals += [d.increment("k") for d in (connected, attached)]
                assert totals == [4 * number + step for step in (1, 2, 3, 4)]
            wait_until(
                lambda: "waits until" not in str(nodes[2].status()["level_waits_for"]), "only programs hold it", 60
            )
            assert_waits_for(rf"serves programs that run replidict {PREVIOUS} \(.*a process on ")
            assert f"{addresses[0]} serves programs" in command(ROOT, nodes[2], "status").stdout
            for evaluate in old:
                assert evaluate("d.increment('k') > 12, d.status().feature_level, len(d.members())") == "(True, 4, 3)"
        assert_waits_for("waits until it has run for 15 s without a program")
        wait_until(lambda: connected.status().feature_level == attached.status().feature_level == LEVEL, "raised", 60)
        assert (connected.pop("k"), attached.pop("k", None), attached.status().level_waits_for) == (14, None, None)
    tree = old_release.sources(PREVIOUS)
    for how in (["connect", *addresses], ["share", nodes[0].path]):
        late = subprocess.run(old_program_command(*how), cwd=tree, input=b"len(d)", capture_output=True, check=False)
        assert re.search(rb"this program has release 0.4.0 of replidict.*upgrade it", late.stderr), late
    assert f"level {LEVEL}" in command(tree, nodes[0], "status").stdout, "the old command needs no log"


def test_a_program_copies_everything_below_the_level_for_partial_copies(
    make: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    """It does so with a node of either release, and carries on when the level rises. Later programs copy less."""
    make.on_open = [("replidict.api.internals", "let_attach")]
    addresses = own_addresses(2)
    first, second = make.cluster(addresses)
    first.do("set", "users/1", "alice")
    with ExitStack() as opened:

        def programs() -> list[ReplicatedDict[str, object]]:
            return [
                opened.enter_context(ReplicatedDict.connect(addresses[0], copy="flags/", timeout=60)),
                opened.enter_context(ReplicatedDict(first.path, share=True, copy=False, timeout=60)),
            ]

        def copies_everything(d: ReplicatedDict[str, object]) -> bool:
            assert d.get("users/1", linearizable=True) == d.transact(lambda t: t["users/1"]) == "alice"
            return "users/1" in copy_of(d).machine.items

        early = programs()
        watches = [opened.enter_context(d.watch("users/2")) for d in early]
        upgrade(first, kill=False)
        early += programs()
        assert all(map(copies_everything, early))
        wait_until(lambda: caplog.text.count("copies the whole dict, in spite of copy=") == 4, "each has warned")
        upgrade(second, kill=False)
        wait_until_raised(first, second)
        late = programs()
        assert all(map(copies_everything, early)) and not any(map(copies_everything, late))
        late[0]["users/2"] = "bob"
        assert [change.events[0].value for watch in watches if (change := watch.next(60))] == ["bob", "bob"]


def test_an_upgraded_cluster_adopts_discover_under_load(make: Nodes) -> None:
    """One node gets `discover=` with its upgrade, and the others in a second restart. Then the cluster replaces its
    killed leader with a standby, and survives another kill. Nobody runs a command, and no write is lost."""
    addresses = own_addresses(4)
    nodes, standby = make.cluster(addresses[:3]), make.new(None, addresses[3])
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


def test_until_the_level_is_raised_the_old_release_may_be_put_back(make: Nodes) -> None:
    """As long as the feature level has not been raised, upgraded nodes can go back to the old release and keep their
    data."""
    nodes = make.cluster(own_addresses(3))
    nodes[0].do("set", "k", 1)
    for node in nodes[:2]:
        upgrade(node, kill=False)
    nodes[1].do("set", "k", 2)
    for node in nodes[:2]:
        node.close()
        node.tree = old_release.sources(PREVIOUS)
        start_all([node])
    nodes[2].do("set", "k", 3)
    assert equal_copies(nodes) == {"k": 3}


def image(path: Path) -> dict[str, str]:
    """Return the hashes of the files in a directory, without the lock and the files that SQLite makes anew each
    time."""
    names = (FILE_NAME, f"{FILE_NAME}-wal", "mark")
    return {name: hashlib.sha256((path / name).read_bytes()).hexdigest() for name in names if (path / name).exists()}


@pytest.mark.parametrize("release", old_release.COMMITS)
@pytest.mark.parametrize("kill", [True, False], ids=["killed", "closed"])
def test_a_downgrade_is_refused(make: Nodes, kill: bool, release: str) -> None:
    """An old release refuses to open a directory after the feature level was raised. The error says why, and the files
    stay unchanged, so the current release can open them again."""
    node = make.new(release)
    node.start()
    node.do("set", "k", 1)
    node.close()
    node.tree = ROOT
    node.start()
    wait_until_raised(node)
    node.do("set", "k", 2)
    node.do("set", "large", "x" * 100_000)
    node.kill() if kill else node.close()
    before = image(node.path)
    node.tree = old_release.sources(release)
    with pytest.raises(Refused, match=r"StorageError: .*a newer release of replidict wrote it"):
        node.start()
    assert image(node.path) == before
    node.tree = ROOT
    node.start()
    assert node.snapshot() == {"k": 2, "large": "x" * 100_000}
    node.close()


def command(tree: Path, node: Process, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "replidict", *arguments, "--node", str(node.address)], cwd=tree, capture_output=True,
        env={**os.environ, "PYTHONPATH": str(tree)}, text=True, check=False,
    )  # fmt: skip


def test_the_commands_of_both_releases_talk_to_nodes_of_both(make: Nodes) -> None:
    """The `replidict` command of either release can read from nodes of either release, and write to them."""
    nodes = make.cluster(own_addresses(2))
    upgrade(nodes[1], kill=False)
    for tree in (ROOT, old_release.sources(PREVIOUS)):
        for node in nodes:
            lines = [
                command(tree, node, *arguments)
                for arguments in (["status"], ["members"], ["set", "k", "v", "--ttl", "900"], ["get", "k"])
            ]
            assert [each.returncode for each in lines] == [0] * 4, lines
            assert f"level {LEVEL - 1}" in lines[0].stdout and PREVIOUS in lines[1].stdout
            assert str(nodes[0].address) in lines[1].stdout and str(nodes[1].address) in lines[1].stdout
            assert nodes[1].do("ttl", "k") > 800
    old, new = (command(ROOT, node, "set", "k", "fenced", "--fence", "job:1") for node in nodes)
    assert (old.returncode, new.returncode) == (1, 76) and "can't do this" in old.stderr, "no fence is ignored"


@pytest.mark.parametrize("release", ["0.1.0", "0.3.0"])
def test_an_older_release_must_be_upgraded(make: Nodes, release: str) -> None:
    """A node from before the previous release can't join, its command can't read the status, and both are told why."""
    (here, there) = own_addresses(2)
    node, old = make.new(None, here), make.new(release, there)
    old.join(here)
    start_all([node])
    told = f"runs replidict {release}, .* talks to {PREVIOUS} and later: upgrade it"
    with pytest.raises(Refused, match=told):
        old.start()
    assert re.search(told, command(old.tree, node, "status").stderr)


def test_an_old_release_can_not_join_a_raised_cluster(make: Nodes) -> None:
    """A node of an old release can't join after the feature level was raised, and the error says what to do. Once
    upgraded, it can join with the same directory."""
    nodes = make.cluster(own_addresses(3))
    for node in nodes:
        upgrade(node, kill=False)
    wait_until_raised(nodes[0])
    newcomer = make.new(PREVIOUS, own_addresses(1)[0])
    newcomer.join(str(nodes[0].address))
    with pytest.raises(
        Refused, match=f"{newcomer.address} runs replidict {PREVIOUS}.*level {LEVEL}: upgrade replidict"
    ):
        newcomer.start()
    newcomer.tree = ROOT
    start_all([newcomer])
    nodes[0].do("set", "k", 1)
    assert equal_copies([*nodes, newcomer]) == {"k": 1}


def test_old_and_new_nodes_join_a_cluster_that_is_not_raised(make: Nodes) -> None:
    """A new node can join through an old member, and an old node through a new member. The feature level is not raised
    before all nodes are upgraded."""
    nodes = make.cluster(own_addresses(2))
    upgrade(nodes[1], kill=False)
    joiners = [make.new(release, own_addresses(1)[0]) for release in (None, PREVIOUS)]
    for joiner, member in zip(joiners, nodes, strict=True):
        joiner.join(str(member.address))
        start_all([joiner])
    everybody = [*nodes, *joiners]
    nodes[0].do("set", "k", 1)
    assert equal_copies(everybody) == {"k": 1}
    upgrade(nodes[0], kill=False)
    assert f"{joiners[1].address} runs replidict {PREVIOUS}" in refused(nodes[0])
    new = {str(node.address): __version__ for node in everybody if node.tree == ROOT}
    new[str(joiners[1].address)] = PREVIOUS
    wait_until(lambda: releases(nodes[0]) == new, "the leader has met everybody")
    upgrade(joiners[1], kill=True)
    wait_until_raised(*everybody)
    assert equal_copies(everybody) == {"k": 1}


def releases(node: Process) -> dict[str, str]:
    return {address: release for address, _, release in node.do("members")}
