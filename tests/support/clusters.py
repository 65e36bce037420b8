"""Clusters for tests: several nodes in this process, on free loopback ports."""

import os
import pickle
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from replidict import Options, ReplicatedDict
from replidict.api.internals import core_of, let_attach
from replidict.client.rpc import Client
from replidict.local_copy.timeouts import DictTimeout
from replidict.node.lifecycle import node_runner, opening
from replidict.node.raft_node import RaftNode
from replidict.raft.engine import Engine
from replidict.runtime.threads import Latch
from replidict.security.modes import Mode, security_for
from replidict.storage.directory import founded_by
from replidict.testing.cluster import free_addresses as free_addresses
from replidict.transport.tcp_transport import TcpTransport
from tests.support.internals import copy_of
from tests.support.wire import Certificates

Dict = ReplicatedDict[Any, Any]


KINDS = ["own", *(f"{kind}{copy}" for kind in ("attached", "connected") for copy in ("", "-part", "-none"))]
"""How a dict reaches its node, and what it copies."""

MAIN_KINDS = [
    pytest.param("own"),
    pytest.param("attached", marks=pytest.mark.exhaustive),
    pytest.param("connected", marks=pytest.mark.exhaustive),
    pytest.param("connected-part"),
    pytest.param("connected-none", marks=pytest.mark.exhaustive),
]
"""The cases of a test that expects the same of every kind of dict: each way to reach a node, and each kind of copy. The
unmarked two have least in common. Tests of what can differ, such as closing, use `KINDS`."""

HALF_OF_THE_KEYS = list("acegikmoqsuwy")
"""The prefixes of a partial copy, so that most tests use both keys that are copied and keys that are not."""


Opener = Callable[..., Dict]
"""Opens a dict of one kind, each time with the same data. It takes further arguments for the dict."""


@contextmanager
def opener(path: Path, kind: str, **arguments: Any) -> Iterator[Opener]:
    """Yield a function that opens a dict of this kind. If the kind is "attached" or "connected", a single node runs
    meanwhile, which the dict uses as one in another process would. Only a node with a connected dict has a network."""
    assert kind in KINDS
    if kind == "own":
        yield partial(ReplicatedDict, path, **arguments)
        return
    network = {"address": free_addresses(1)[0]} if kind.startswith("connected") else {}
    with ReplicatedDict(path, **network, **arguments) as node:
        yield opener_for(node, path, kind, **arguments)


def opener_for(node: Dict, path: Path, kind: str, **arguments: Any) -> Opener:
    """Return a function that opens an attached or connected dict, which uses the node that has this directory."""
    kind, _, copied = kind.partition("-")
    arguments["copy"] = {"": True, "part": HALF_OF_THE_KEYS, "none": False}[copied]
    if kind == "connected":
        return partial(ReplicatedDict.connect, node.status().address, **arguments)
    let_attach(node)
    if node.status().address is None:
        return partial(ReplicatedDict, path, share=True, **arguments)
    return partial(ReplicatedDict.attach, path, **arguments)


def in_a_program(open_dict: Opener) -> str:
    """Return the source of an expression that opens the same dict in another interpreter."""
    return f"__import__('pickle').loads({pickle.dumps(open_dict)!r})()"


@contextmanager
def alone(path: Path, kind: str, **arguments: Any) -> Iterator[Dict]:
    """Open a dict of this kind, which has a single node. See `opener`."""
    with opener(path, kind, **arguments) as open_dict, open_dict() as d:
        yield d


def set_timeout(d: Dict, seconds: float) -> None:
    """Change the default timeout of an open dict."""
    core_of(d).timeout = DictTimeout(seconds)
    copy_of(d).timeout = DictTimeout(seconds)


@contextmanager
def in_an_outage(root: Path, kind: str, timeout: float) -> Iterator[Dict]:
    """Open a dict of this kind, with the keys "a" and "b", whose cluster then loses its majority. The timeout applies
    from then on."""
    with cluster(root, 2, options=QUICK, timeout=60) as (node, other), ExitStack() as stack:
        d = node if kind == "own" else stack.enter_context(opener_for(node, root / "n0", kind, timeout=60)())
        wait_until(lambda: d.wait_ready(30), "the dict is loaded")
        d.set_many({"a": 1, "b": [2]}, timeout=60)
        other.close()
        wait_until(lambda: node.status().leader is None is d.status().leader, "no leader is known")
        set_timeout(d, timeout)
        yield d


def emptied(d: Dict) -> Dict:
    """Remove the keys of a dict that several tests share, and let it forget what it has read and warned of."""
    d.clear()
    core_of(d).keyspace.warned.clear()
    if copy_of(d).prefixes is not None:
        copy_of(d).reads.recent.clear()
    return d


def node_of(d: Dict) -> RaftNode:
    return copy_of(d)


def wire_of(node: Dict) -> TcpTransport:
    wire = copy_of(node).engine.transport
    assert isinstance(wire, TcpTransport)
    return wire


STEADY = Options(election_timeout=3.0)
"""Options for tests that expect no election. With these, a pause of a busy machine doesn't cause one."""


def open_member(root: Path, addresses: list[str], number: int, **arguments: Any) -> Dict:
    """Open node `number` of a cluster that all these addresses found."""
    address = addresses[number]
    peers = [each for each in addresses if each != address]
    return ReplicatedDict(root / f"n{number}", address=address, peers=peers, **arguments)


@contextmanager
def cluster(root: Path, count: int = 3, **arguments: Any) -> Iterator[list[Dict]]:
    """Open `count` nodes, wait until they are ready, and close them at the end."""
    addresses = free_addresses(count)
    with ExitStack() as stack:
        nodes = [stack.enter_context(open_member(root, addresses, number, **arguments)) for number in range(count)]
        for node in nodes:
            assert node.wait_ready(30)
        yield nodes


@contextmanager
def founding_as_before_2() -> Iterator[None]:
    """Within this block, a node with `peers=` and an empty directory is a member at once, as it was before 2.0."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(opening, "_bootstrap", lambda directory, settings: founded_by(settings.founders))
        patch.setattr(node_runner, "take_correction", lambda store, address, new_id: None)
        yield


def open_old_founder(root: Path, addresses: list[str], number: int, **arguments: Any) -> Dict:
    """Like `open_member`, for a cluster that a majority has created before 2.0. Its other founders need not start."""
    with founding_as_before_2():
        return open_member(root, addresses, number, **arguments)


def wait_until(condition: Callable[[], bool], what: str, timeout: float = 120.0) -> None:
    """Wait until a condition is true. If it takes too long, the test fails, and the message says `what` it waited
    for. A costly condition is checked less often, which leaves the processor to whatever is being waited for."""
    asked = time.monotonic()
    deadline = asked + timeout
    while not condition():
        answered = time.monotonic()
        assert answered < deadline, f"waited {timeout:g} s in vain until {what}"
        time.sleep(0.005 + min(3 * (answered - asked), 0.045))
        asked = time.monotonic()


@contextmanager
def timeouts_begin_when(d: Dict, condition: Callable[[], bool], what: str) -> Iterator[None]:
    """Let the timeout of a call in this block begin only when the condition is true."""
    wait = copy_of(d).wait

    def wait_later(*arguments: Any) -> bool:
        wait_until(condition, what)
        return wait(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(copy_of(d), "wait", wait_later)
        yield


@contextmanager
def no_descriptor_left(but: int = 0) -> Iterator[None]:
    """Use up the file descriptors of this process, so that it can open only `but` files during the `with` block."""
    import resource  # not available on Windows

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(map(int, os.listdir("/dev/fd")))
    taken = []
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 1 + but, hard))
    try:
        while True:
            try:
                taken.append(os.dup(0))
            except OSError:
                break
        for _ in range(but):
            os.close(taken.pop())
        yield
    finally:
        for descriptor in taken:
            os.close(descriptor)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def leader_of(nodes: list[Dict]) -> Dict:
    """Wait until all nodes agree on a leader, and return it."""
    found: list[Dict] = []

    def agreed() -> bool:
        found[:] = [node for node in nodes if node.status().is_leader]
        return len(found) == 1 and {node.status().leader for node in nodes} == {found[0].status().address}

    wait_until(agreed, "all nodes agree on a leader")
    return found[0]


def wait_for_leader(nodes: Iterable[Dict], seconds: float = 600.0) -> None:
    """Set the election timeout of running nodes to `seconds`, so that only the test causes elections, and never a slow
    machine. If no node leads yet, the next election may take that long, too, so call `steady_leader` first."""
    for node in nodes:
        raft_node = node_of(node)

        def change(engine: Engine = raft_node.engine) -> None:
            engine.state.options = replace(engine.state.options, election_timeout=seconds)
            engine.elections._restart_timer()

        raft_node.call(change).result()


def steady_leader(nodes: list[Dict]) -> Dict:
    """Give running nodes the election timeout of `STEADY`, wait until they agree on a leader, and return it."""
    wait_for_leader(nodes, STEADY.election_timeout)
    return leader_of(nodes)


QUICK = Options(durability="process")
"""For tests that make many writes, and don't depend on fsync."""


def client_of(node: Dict, mode: Mode = "plain", certificates: Certificates | None = None, **how: Any) -> Client:
    address = str(node.status().address)
    security = security_for(address, None, None, False) if certificates is None else certificates.security(mode)
    return Client(address, security=security, **how)


@contextmanager
def without_a_quorum(tmp_path: Path) -> Iterator[Dict]:
    with cluster(tmp_path) as nodes:
        nodes[0]["key"] = "value"
        for node in nodes[1:]:
            node.close()
        wait_until(lambda: nodes[0].status().leader is None, "it knows of no leader")
        yield nodes[0]


@contextmanager
def standing_still(d: Dict, meanwhile: Callable[[], object] | None = None) -> Iterator[None]:
    """Block the thread of this dict's node. It only calls `meanwhile`, every millisecond."""
    begun = Latch()
    over = Latch()

    def stand() -> None:
        begun.set()
        while meanwhile is not None and not over.wait(0.001):
            meanwhile()
        over.wait()

    copy_of(d).call(stand)
    begun.wait()
    try:
        yield
    finally:
        over.set()
