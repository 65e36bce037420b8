"""Shows why replidict has its own Raft: PySyncObj 0.3.17 can lose confirmed writes when only its leader dies.

    python tools/pysyncobj_lost_writes.py

Three unchanged nodes talk over TCP on loopback. This program chooses when each node checks its timers, and how long
each message is delayed. It never alters, repeats or reorders a message. So it shows that the loss is possible, but not
how likely it is. No node restarts, so a journal on disk would not help.

The cause has two parts, both in `SyncObj.__onMessageReceived`:

1. On `next_node_idx`, the leader moves its next index back to the entry after the acknowledged ones. So it repeats
   entries that are still in flight, which Raft allows.
2. On `append_entries`, a follower deletes all entries after `prevLogIdx`, even those that it has acknowledged. Raft
   deletes entries only if they conflict with the new ones (section 5.3 of the paper).

In the control, the leader dies one message earlier, so the follower receives nothing twice.
"""

import socket
import sys
import time
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf
from pysyncobj.batteries import ReplDict
from pysyncobj.transport import TCPTransport
from pysyncobj.version import VERSION

KEYS = range(1, 9)
VALUE = bytes(40_000)  # two of these fill a message
TIMEOUT = 60


class DelayingTransport(TCPTransport):
    """PySyncObj's TCP transport, except that each message waits until it is released."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.delayed = defaultdict(deque)  # by receiver
        self.received = 0

    def send(self, node, message):
        """Delay a message."""
        self.delayed[node].append(message)
        return True

    def release(self, node):
        """Send the oldest message that is delayed for this node."""
        super().send(node, self.delayed[node].popleft())

    def poll(self):
        """Connect and receive, without checking Raft's timers."""
        self._connectIfNecessary()
        self._syncObj._poller.poll(0)

    def _onMessageReceived(self, node, message):
        super()._onMessageReceived(node, message)
        self.received += 1


class Member:
    """A node with its dict and its transport."""

    def __init__(self, address: str, addresses: list[str]) -> None:
        others = [other for other in addresses if other != address]
        conf = SyncObjConf(autoTick=False, bindAddress=address, maxBindRetries=1, connectionTimeout=TIMEOUT)
        self.dict = ReplDict()
        self.confirmed = []
        self.raft = SyncObj(address, others, conf, [self.dict], transportClass=self._create_transport)
        self.node = self.raft.selfNode

    def _create_transport(self, *arguments) -> DelayingTransport:
        self.transport = DelayingTransport(*arguments)
        return self.transport

    def write(self, key: int) -> None:
        """Begin a write. Its key is added to `confirmed` when PySyncObj reports success."""

        def on_answer(_result, reason):
            if reason == FAIL_REASON.SUCCESS:
                self.confirmed.append(key)

        self.dict.set(key, VALUE, callback=on_answer)


def wait_for(what: str, condition: Callable[[], object], *steps: Callable[[], None]) -> None:
    """Repeat the steps until the condition holds. Exits with an error if it never does."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"No result: waited {TIMEOUT} s for {what}. This program was written for PySyncObj 0.3.17.")
        for step in steps:
            step()
        time.sleep(0.005)


def start_cluster() -> list[Member]:
    """Start three nodes on free ports, and wait until they are connected."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]
    addresses.sort(reverse=True)  # the greater address dials, so nobody calls the first node's port after its death
    members = [Member(address, addresses) for address in addresses]

    def are_connected():
        return all(member.raft.isNodeConnected(other) for member in members for other in member.raft.otherNodes)

    polls = [member.transport.poll for member in members]
    wait_for("the connections", are_connected, *polls)
    return members


def deliver_one(sender: Member, receiver: Member) -> None:
    """Release one message, and wait until the receiver has handled it."""
    before = receiver.transport.received
    sender.transport.release(receiver.node)
    wait_for("a message to arrive", lambda: receiver.transport.received > before, receiver.transport.poll)


def deliver_all(sender: Member, receiver: Member) -> None:
    """Deliver all delayed messages in one direction."""
    while sender.transport.delayed[receiver.node]:
        deliver_one(sender, receiver)


def exchange(leader: Member, follower: Member) -> None:
    """Let the leader take one step, and the follower answer."""
    leader.raft.doTick()
    deliver_all(leader, follower)
    deliver_all(follower, leader)


def elect(leader: Member, follower: Member) -> None:
    """Wait until `leader` is elected and has applied a new write, and therefore every earlier entry of its log."""
    step = partial(exchange, leader, follower)
    wait_for("an election", lambda: leader.raft.getStatus()["leader"] == leader.node, step)
    leader.dict.set("leader", leader.node.id)
    wait_for("the leader's first write", lambda: leader.dict.get("leader") == leader.node.id, step)


def lost_writes(*, is_control: bool) -> list[int]:
    """Have all writes confirmed, let the leader die, and return the keys that the next leader lacks."""
    a, b, c = start_cluster()
    elect(a, b)  # c lags behind, and receives nothing from a
    to_b = a.transport.delayed[b.node]

    def are_all_sent():
        return sum(len(message["entries"]) for message in to_b) >= len(KEYS)

    # a sends eight writes in four messages. b stores and acknowledges all of them.
    for key in KEYS:
        a.write(key)
    exchange(a, b)  # a appends the writes to its log
    wait_for("the leader to send the writes", are_all_sent, a.raft.doTick)
    deliver_all(a, b)

    # The first acknowledgement arrives, and a repeats the other three messages.
    deliver_one(b, a)
    wait_for("the leader's next message", lambda: to_b, a.raft.doTick)

    # The other acknowledgements arrive. A majority has all writes, so a confirms them.
    deliver_all(b, a)
    wait_for("the confirmations", lambda: len(a.confirmed) == len(KEYS), a.raft.doTick)

    # b receives writes 3 and 4 again, and deletes writes 5 to 8.
    if not is_control:
        deliver_one(a, b)

    # a dies, and b takes over.
    a.raft.destroy()
    elect(b, c)
    lost = [key for key in a.confirmed if b.dict.get(key) != VALUE]
    b.raft.destroy()
    c.raft.destroy()
    return lost


def main() -> None:
    """Run the control and the experiment, and print what happened."""
    print(f"PySyncObj {VERSION}: three nodes, {len(KEYS)} confirmed writes, and then the leader dies.")
    lost_in_control = lost_writes(is_control=True)
    print("Keys lost if it dies at once (the control):", lost_in_control or "none")
    lost = lost_writes(is_control=False)
    print("Keys lost if it dies one message later:", lost or "none")
    if lost or lost_in_control:
        print("This version lost confirmed writes.")
    else:
        print("This version kept all confirmed writes.")


if __name__ == "__main__":
    main()
