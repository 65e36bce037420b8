"""PySyncObj loses confirmed writes as docs/internals/raft.md says, and replidict keeps them in the same story."""

import subprocess
import sys
from collections import defaultdict, deque
from importlib.metadata import version

import pytest

from replidict.messages.peer_messages import AppendEntries, encode
from replidict.raft import replication
from tests.simulator.mutants import STORY_OPTIONS, without
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios.basics import put, until, wait_for_leader
from tests.support.serving import ROOT


@pytest.mark.slow
def test_pysyncobj_loses_confirmed_writes():
    """The program loses writes, but not in its control. If a new PySyncObj keeps them, correct the docs."""
    program = ROOT / "tools" / "pysyncobj_lost_writes.py"
    output = subprocess.check_output([sys.executable, program], text=True)
    heading, control, experiment, verdict = output.splitlines()
    assert heading.startswith(f"PySyncObj {version('pysyncobj')}:")
    assert control.endswith(": none")
    assert experiment.endswith("7, 8]")  # PySyncObj batches by time, too, so a stall can change where the loss begins
    assert verdict == "This version lost confirmed writes."


class DelayedMessages:
    """Holds back all messages of a simulated cluster, and delivers them in order when asked to."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._queues = defaultdict(deque)
        cluster.network.filter = self._delay

    def _delay(self, sender, receiver, message):
        self._queues[sender, receiver].append(message)
        return False

    def let_nodes_work(self):
        loop = self._cluster.loop
        loop.run_until(loop.now + 0.01)

    def deliver_one(self, sender, receiver):
        network = self._cluster.network
        message = self._queues[sender.address, receiver.address].popleft()
        connection = network._connections[frozenset((sender.address, receiver.address))]
        network.post(connection, receiver.address, "message", encode(message))
        self.let_nodes_work()
        return message

    def deliver_all(self, sender, receiver):
        while self._queues[sender.address, receiver.address]:
            self.deliver_one(sender, receiver)


@pytest.mark.parametrize("leader_repeats", [False, True])
def test_replidict_keeps_confirmed_writes(leader_repeats, monkeypatch):
    """The story of tools/pysyncobj_lost_writes.py loses nothing. replidict's leader doesn't repeat entries that are in
    flight, so the second case makes it do that, as PySyncObj's does. The follower still keeps the later ones."""
    monkeypatch.setattr(replication, "MESSAGE_BYTES", 1)  # each entry fills a message
    mutant = "never-lower-next-index" if leader_repeats else None
    with without(mutant), new_cluster(1, 3, STORY_OPTIONS) as cluster:
        cluster.start()
        a = wait_for_leader(cluster)
        b, c = (machine for machine in cluster.machines.values() if machine is not a)
        first_write = put(a, 0)
        until(cluster, lambda: first_write.answered, "a has a session")
        wait_for_leader(cluster)
        messages = DelayedMessages(cluster)  # from now on, c receives nothing from a

        # a sends eight writes in three messages. b stores and acknowledges all of them.
        writes = {}
        for batch in ("12", "34", "5678"):  # a batch is sent once it has as many writes as are in flight
            for key in batch:
                writes[key] = put(a, int(key), key=key)
            messages.let_nodes_work()
        messages.deliver_all(a, b)

        # The acknowledgements arrive one by one, and a confirms all writes.
        messages.deliver_all(b, a)
        assert all(write.answered and write.error is None for write in writes.values())

        # b receives one more message. If a repeats entries, it has writes 3 and 4, but not the later ones.
        last_index = b.node.engine.log.last_index
        message = messages.deliver_one(a, b)
        repeated = [entry.index for entry in message.entries] if isinstance(message, AppendEntries) else []
        assert repeated == ([last_index - 1] if leader_repeats else [])

        # a dies, and b takes over.
        a.crash()
        cluster.network.filter = None
        assert wait_for_leader(cluster) is b
        for survivor in (b, c):
            assert [key for key in writes if key not in survivor.node.machine.items] == []
