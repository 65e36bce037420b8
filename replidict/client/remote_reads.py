"""The reads of a partial copy that need its node: queries, and the waits before linearizable reads of copied keys.

Rules:

1. The node gets the read index itself, and answers with an update that includes it. So every read is one round trip.
2. If the connection is lost, unanswered reads are sent again, until their callers' timeouts.
"""

from collections.abc import Callable
from math import inf
from typing import override

from msgspec.structs import replace

from replidict.client.link import NodeLink
from replidict.errors import ReplidictError
from replidict.fsm.commands import Operation, names_touched
from replidict.fsm.coordination import CoordinationState
from replidict.fsm.values.decoding import FROZENDICT_LEVEL, count_frozendicts
from replidict.local_copy.reads import QueryRead, Read, Reads
from replidict.messages import copy_messages as msg
from replidict.messages.effects import Answer, Page, Row
from replidict.messages.failures import unpack
from replidict.messages.queries import NOTHING_BUT_ORDER, Find, encode_query

IN_FLIGHT = 1000
"""The maximum number of reads that the node has not answered yet."""

RECENT_ROWS = 100
"""How many values that were read are remembered for `DictCopy.last_read`."""

RECENT_BYTES = 16 * 1024
"""How large each of those values may be."""

_BARRIER = encode_query(NOTHING_BUT_ORDER)


class RemoteReads(Reads):
    """The reads of one process. Any thread may call `submit`. Only the copy's thread may use the rest."""

    def __init__(
        self,
        link: NodeLink,
        coordination: CoordinationState,
        wake: Callable[[], None],
        next_number: Callable[[], int],
        before_sending: Callable[[], None],
    ) -> None:
        super().__init__(link, coordination, wake)
        self._link = link
        self._next_number = next_number
        self._before_sending = before_sending
        self._sent: dict[int, Read] = {}
        self.recent: dict[bytes, bytes] = {}
        """Some values that were recently read, by their encoded keys. Any thread may look them up."""

    @property
    @override
    def waiting(self) -> bool:
        return bool(self.new) and self.is_served and len(self._sent) < IN_FLIGHT and not self._link.copy.stuck

    @override
    def next_deadline(self) -> float:
        return inf

    @override
    def step(self) -> None:
        while self.waiting:
            read = self.new.popleft()
            if not read.abandoned:
                self._send(read)

    def _send(self, read: Read) -> None:
        """Send a query. For a linearizable read of copied keys, send an empty one, which only waits for the leader."""
        if type(read) is not QueryRead:
            query = _BARRIER
            linearizable = True
        else:
            query = read.encoded
            if self._link.node_level < FROZENDICT_LEVEL and isinstance(read.query, Find):
                query = encode_query(_without_frozendicts(read.query))  # an older node can't decode such keys
            linearizable = read.linearizable
        if not self._link.can_send(query):
            why = f"this read has {len(query):,} bytes of keys or prefixes, which is more than the node accepts"
            read.answer(ReplidictError(f"{why}: use shorter ones, or read fewer at a time"))
            return
        number = self._next_number()
        self._sent[number] = read
        self._before_sending()
        self._link.post(msg.AskQuery(number, query, linearizable))

    def on_page(self, page: Page) -> None:
        """Keep some rows of an answer."""
        if isinstance(read := self._sent.get(page.number), QueryRead):
            read.rows += page.rows

    def on_answer(self, answer: Answer) -> None:
        """Give the node's answer or error to the read that waits for it, and cache some of its values in `recent`."""
        read = self._sent.pop(answer.number, None)
        if isinstance(read, QueryRead):
            read.result = replace(answer, rows=read.rows) if read.rows else answer
            if isinstance(read.query, Find):  # some of its keys may be gone
                self.forget(read.query.keys)
            self._remember(read.result.rows[: RECENT_ROWS // 10])  # one answer may fill only a tenth of the cache
        if read is not None:
            error = None if answer.error is None else unpack(*answer.error)
            read.answer(error if isinstance(error, ReplidictError | None) else ReplidictError(str(error)))

    def _remember(self, rows: list[Row]) -> None:
        for row in rows:
            self.recent.pop(row.key, None)
            if 0 < len(row.value) <= RECENT_BYTES:
                self.recent[row.key] = row.value
            if len(self.recent) > RECENT_ROWS:
                del self.recent[next(iter(self.recent))]

    def recent_keys_of(self, operation: Operation) -> list[bytes]:
        """Return the keys in `recent` that an operation may change. Any thread may call this."""
        if not self.recent or names_touched(operation, "prefix"):
            return list(self.recent)
        return [key for key in operation.named_keys() if key in self.recent]

    def forget(self, keys: list[bytes]) -> None:
        """Remove encoded keys from `recent`."""
        for key in keys:
            self.recent.pop(key, None)

    def take_abandoned(self) -> list[int]:
        """Forget the sent reads whose callers have stopped waiting, and return their numbers. That makes room for more,
        so call it only when the node shows signs of life."""
        numbers = [number for number, read in self._sent.items() if read.abandoned]
        for number in numbers:
            del self._sent[number]
        return numbers

    def on_disconnected(self) -> None:
        """Queue the unanswered reads again, for the next connection."""
        sent = self._sent
        self._sent = {}
        self.is_served = False
        for read in reversed(sent.values()):
            if isinstance(read, QueryRead):
                read.rows = []
            self.new.appendleft(read)

    @override
    def become_read_only(self, error: ReplidictError) -> None:
        """The node still answers plain reads, and refuses the others itself."""

    @override
    def stop(self, failure: ReplidictError) -> None:
        self.on_disconnected()
        super().stop(failure)


def _without_frozendicts(query: Find) -> Find:
    """Leave out the keys that a node of an earlier release can't decode. Its cluster has no such key."""
    expected = query.expected
    if expected is not None:
        checks = [(key, revision) for key, revision in expected.checks if not count_frozendicts(key)]
        expected = replace(expected, checks=checks)
    return Find([key for key in query.keys if not count_frozendicts(key)], expected)
