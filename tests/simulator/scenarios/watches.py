"""A scenario with watchers (see `scenarios`)."""

import random

from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.proposals import Write
from replidict.local_copy.watch_history import Interest
from tests.simulator.checked_cluster import Cluster
from tests.simulator.scenarios.basics import until, wait_for_leader
from tests.simulator.watchers import LAGS, Watcher


def watchers_are_told_all(cluster: Cluster) -> None:
    """Watchers on every node get every change, even if many writes are applied together and some change several
    keys."""
    cluster.start()
    leader = wait_for_leader(cluster)
    watchers: list[Watcher] = []
    for machine in cluster.machines.values():
        for interest in (Interest(), Interest(prefix="a"), Interest(key=frozenset(("b",)))):
            name = f"story {len(watchers)}"
            watcher = Watcher(name, cluster, interest, LAGS[len(watchers) % 3], random.Random(name))
            watcher.attend(machine)
            watchers.append(watcher)
    assert leader.node is not None
    proposals = leader.node.proposals
    values = iter(range(1 << 20))

    def pair(key: str) -> tuple[bytes, bytes]:
        return encode_key(key), encode(f"value {next(values)}")

    for _ in range(10):
        operations: list[cmd.Operation] = [
            cmd.Update([pair("a"), pair("b"), pair("ab"), pair("a")]),
            cmd.Put(*pair("a")),
            cmd.Delete(encode_key("b")),
            cmd.Put(*pair("b")),
            cmd.PopItem(),
        ]
        writes = [Write(operation, 100, lambda: None) for operation in operations]
        for write in writes:
            proposals.submit(write)
        until(cluster, lambda last=writes[-1]: last.result is not None, "all is written")  # type: ignore[misc]
    cluster.loop.run_until(cluster.loop.now + 2)
    for watcher in watchers:
        watcher.settle()
