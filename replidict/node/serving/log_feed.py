"""Sends the log to the processes that copy all keys.

Rules:

1. Entries are read from the log only when a process's connection can take more data, so nothing piles up in memory for
   a slow process. If the log no longer has the next entry that a process needs, the process is sent the whole state
   again. The entries that follow this state are then retained until the process has caught up. A suspended process
   might never catch up, so the log may exceed its usual size by at most `CATCH_UP` times the size of the state.
2. Sending the state must not hold up writes. So one step copies the state for at most one process, and sends each
   process at most one chunk of it.
"""

from collections.abc import Iterator
from itertools import chain
from operator import itemgetter
from typing import override

import msgspec

from replidict.fsm.outcomes import Item, encode_text
from replidict.messages import copy_messages as msg
from replidict.node.raft_node import RaftNode
from replidict.node.serving.feed import Feed
from replidict.runtime.long_work import in_parts
from replidict.storage.log import LOG_RETAIN_BYTES
from replidict.transport.framing import FrameConnection
from replidict.version import Release

CHUNK_BYTES = 256 * 1024
CATCH_UP = 4

ROW_BYTES = 256
"""The overhead that is counted for each row, in bytes, besides its key and value."""

MAP_32 = b"\xdf"
"""How MessagePack begins a map. Its length follows in four bytes, and then its keys and values."""


class LogFeeds:
    """What the log feeds of one kind of process share. Only the node's thread may use it."""

    def __init__(self, node: RaftNode, kind: str) -> None:
        self.node = node
        self._kind = kind
        self.may_copy_state = True
        """False once this step has copied the state. A second copy would hold up writes."""
        self.catching_up: dict[LogFeed, int] = {}
        """The feeds whose processes have not applied the state that they were sent, each with that state's index."""
        self._cached_message = 0, 0, b""  # the last `Entries` message: first index, last index, body

    def entries_from(self, first: int) -> tuple[int, bytes]:
        """Return the last index and the body of a message with the entries from `first` on. The last message is cached,
        because other processes usually need the same one."""
        applied = self.node.engine.state.last_applied
        if self._cached_message[0] != first or self._cached_message[1] < applied:
            entries = self.node.store.log.entries_from(first, CHUNK_BYTES, applied)
            body = msg.encode(msg.Entries(first, [entry.command for entry in entries]))
            self._cached_message = first, first + len(entries) - 1, body
        return self._cached_message[1:]

    def end_step(self) -> None:
        """Keep the log entries that a process still needs to catch up after it was sent the whole state."""
        self.may_copy_state = True
        store = self.node.store
        excess_bytes = store.log.bytes - LOG_RETAIN_BYTES
        sent_indexes = [feed.sent for feed in self.catching_up if excess_bytes <= CATCH_UP * feed.state_bytes]  # rule 1
        if sent_indexes:
            store.wanted_after[self._kind] = min(sent_indexes)
        else:
            store.wanted_after.pop(self._kind, None)


class LogFeed(Feed):
    """The log for one process."""

    is_idle = False

    def __init__(self, feeds: LogFeeds, connection: FrameConnection, release: Release, copied_index: int) -> None:
        """`copied_index` is the index of the last entry in the process's copy, or -1 if it has none."""
        self._feeds = feeds
        self._node = feeds.node
        self._connection = connection
        self._release = release
        self.sent = copied_index
        """The index of the last entry sent to the process."""
        self.state_bytes = 0
        """The size of the rows of the state that was last sent."""
        self._state_sender: Iterator[bool] | None = None  # set while the state is being sent
        self._applied = 0

    @override
    def replace_copy(self) -> None:
        self.sent = -1

    @override
    def on_applied(self, index: int) -> None:
        self._applied = index

    @override
    def end(self) -> None:
        self._state_sender = None
        self._feeds.catching_up.pop(self, None)

    @override
    def send(self) -> int:
        """Send the new entries. They use none of the step's budget, because they are encoded once for all processes."""
        catching_up = self._feeds.catching_up
        if self._send_entries() and self in catching_up and self._applied >= catching_up[self]:
            del catching_up[self]
        return 0

    def _send_entries(self) -> bool:
        """Send entries until the connection is full. If the log no longer has the next entry, send the whole state
        first. Returns whether everything was sent."""
        engine = self._node.engine
        connection = self._connection
        applied = engine.state.last_applied
        while self._state_sender is not None or self.sent < applied:
            if connection.full or connection.dead:
                return False
            if self._state_sender is not None:
                if next(self._state_sender, False):  # sends one chunk, and is true if more follow
                    engine.needs_full_step = True
                    return False
                self._state_sender = None
            elif self._release.level < engine.machine.level:  # the level has risen since the process was accepted
                connection.send(msg.encode(msg.AttachRefused(upgrade_advice(self._release))))
                self.sent = applied
            elif self.sent >= self._node.store.log.start.index:
                self.sent, body = self._feeds.entries_from(self.sent + 1)
                connection.send(body)
            elif self._feeds.may_copy_state:
                self._feeds.may_copy_state = False
                self._begin_state()
            else:  # this step has already copied the state for another process
                engine.needs_full_step = True
                return False
        return True

    def _begin_state(self) -> None:
        """Take a view of the whole state, which `_state_sender` then sends in chunks, and keep the log after it."""
        machine = self._node.machine
        applied = machine.applied_index
        sessions = [(number, each.sequence, each.used, list(each.replies)) for number, each in machine.sessions.items()]
        header = msg.StateHeader(applied, machine.revision, machine.next_position, sessions, {})
        items = map(itemgetter(1), machine.pairs())
        self._state_sender = self._send_state(header, machine.system_rows.pairs(), items)
        self.sent = applied
        self._feeds.catching_up[self] = applied
        self.state_bytes = 0

    def _send_state(
        self, header: msg.StateHeader, system_rows: Iterator[tuple[str, bytes]], items: Iterator[Item]
    ) -> Iterator[bool]:
        """Send a state, and yield True after each chunk, so that the node can handle writes in between."""
        yield from self._send_header(header, system_rows)
        while part := self._next_rows(items):
            self._connection.send(msg.encode(msg.Rows(part, last=False)))
            yield True
        self._connection.send(msg.encode(msg.Rows([], last=True)))

    def _next_rows(self, items: Iterator[Item]) -> list[msg.Row]:
        """Take the rows for one message, and add their size to `state_bytes`."""
        rows = []
        size = 0
        for item in items:
            key = item.stored_key
            value = item.value
            if isinstance(key, str):  # as `item.key` does, without a call for each row
                key = encode_text(key)
            rows.append((item.position, key, value, item.revision))
            size += ROW_BYTES + len(key) + len(value)
            if size >= CHUNK_BYTES:
                break
        self.state_bytes += size
        return rows

    def _send_header(self, header: msg.StateHeader, system_rows: Iterator[tuple[str, bytes]]) -> Iterator[bool]:
        """Send the header with the system rows. There is a row for each ttl, so they are encoded a chunk at a time.
        Yields True between the chunks."""
        encoded = bytearray()
        row_count = 0
        for chunk_number, rows in enumerate(in_parts(system_rows, lambda _: ROW_BYTES, CHUNK_BYTES)):
            if chunk_number == 1:
                # Send the header without its rows for now, so that the process doesn't give up on a silent node.
                self._connection.send(msg.encode(header))
            if chunk_number > 0:
                self.state_bytes += CHUNK_BYTES
                yield True
            encoded += b"".join(map(msg.encode, chain.from_iterable(rows)))
            row_count += len(rows)
        encoded_map = msgspec.Raw(MAP_32 + row_count.to_bytes(4) + encoded)  # a MessagePack map of all rows
        complete_header = msgspec.structs.replace(header, kept=encoded_map)
        self._connection.send(msg.encode(complete_header))


def upgrade_advice(release: Release) -> str:
    """Return the refusal for a process whose release can't read the cluster's log."""
    return (
        f"this program has release {release.version} of replidict, and the cluster has moved on to a later "
        "one, whose log it can't read: upgrade it, too, and restart it"
    )
