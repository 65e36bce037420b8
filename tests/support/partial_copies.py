"""A cluster in simulated time, and the calls of processes that copy only some of its keys."""

from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from replidict.local_copy.proposals import Write
from replidict.local_copy.reads import QueryRead
from replidict.messages.queries import NOTHING_BUT_ORDER
from replidict.options import Options
from replidict.storage import snapshot
from replidict.storage.state import state_table
from tests.simulator.connected import Listeners, SimulatedEnd, connected, wait
from tests.simulator.machines import World
from tests.simulator.scenarios.basics import give_snapshot, until, wait_for_leader

AT_ONCE = 0.09
"""Enough simulated seconds for a few messages, but not for a heartbeat."""


def submit(copy, operation) -> Write:
    write = Write(operation, 100, lambda: None)
    copy.proposals.submit(write)
    return write


def ask(process, query=NOTHING_BUT_ORDER, *, linearizable=False) -> QueryRead:
    read = QueryRead(lambda: None, query, linearizable)
    process.copy.reads.submit(read)
    return read


class Served:
    """A running cluster. `node` is its first leader. Processes connect to `host`, by default that leader's machine."""

    def __init__(self, cluster) -> None:
        self.cluster = cluster
        self.listeners = Listeners(cluster)
        cluster.start()
        self.leader = wait_for_leader(cluster)
        self.node = self.leader.node
        self.host = self.leader
        self.until = partial(until, cluster)
        self.wait = partial(wait, cluster)

    def connect(self, *prefixes, **how):
        return connected(self.listeners, self.host.address, copy=prefixes, **how)

    def result(self, call, seconds=10.0):
        self.until(lambda: call.answered, "the call is answered", seconds)
        if call.error is not None:
            raise call.error
        return call.result

    def write(self, *operations):
        """Have the node apply these operations, and return their results."""
        writes = [submit(self.node, operation) for operation in operations]
        return [*map(self.result, writes)]

    def catch_up(self, process) -> None:
        self.result(ask(process, linearizable=True))

    @contextmanager
    def without(self, process):
        """Disconnect a process during a block. Afterwards, wait until it has caught up."""
        process.paused = True
        process.link.connection.close()
        yield
        process.resume()
        self.catch_up(process)

    @contextmanager
    def stalled(self, process):
        """Let the node find its connection to a process full during a block."""
        with patch.object(SimulatedEnd, "full", property(lambda end: end.remote == process.name)):
            yield
        nodes_end = process.link.connection.other
        nodes_end.run(nodes_end._on_activity)

    @contextmanager
    def by_snapshot(self):
        """Let `host`, which must be a follower, learn of a block's writes only from a snapshot."""
        network = self.cluster.network
        network.filter = lambda sender, receiver, message: receiver != self.host.address
        store = self.node.store
        with patch.object(state_table, "GATHER_ENTRIES", 1):
            yield
            self.until(lambda: store.applied.index == self.node.machine.applied_index, "the state is stored")
        made = snapshot.create(store.file.uri, self.cluster.directory / f"{store.applied.index}.snapshot")
        give_snapshot(self.cluster, made, self.leader, self.host)
        assert self.host.node.machine.applied_index == made.index
        network.filter = None


@contextmanager
def serving(nodes=1, **options):
    """The cluster has no checker, because that needs a unique text as the value of each write."""
    addresses = [f"n{number}:7000" for number in range(nodes)]
    with TemporaryDirectory() as directory:
        cluster = World(1, addresses, Options(**options), Path(directory), shows_messages=False)
        try:
            yield Served(cluster)
        finally:
            cluster.destroy()
