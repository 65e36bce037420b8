"""The table of access tokens, and of the sessions that belong to them.

Rules:

1. A token is in the table from the entry that creates it to the one that revokes it, or the `Tick` at which it expires.
2. The table has a token's public id and its verifier, from which the token itself can't be computed.
3. A restored dict has no sessions. If a release before 2.0 has restored it, their rows may still be here. Such a row is
   removed when its number is used again.
"""

from collections import deque
from collections.abc import Iterable
from itertools import count

import msgspec

from replidict.fsm import commands as cmd
from replidict.fsm.access.rights import Access
from replidict.fsm.clock import LATEST, ClusterClock

TOKEN_ROW = "access"
"""The kind of the named rows that hold tokens."""

SESSION_ROW = "session"
"""The kind of the named rows that hold the sessions of tokens."""


class TokenRecord(msgspec.Struct, frozen=True, array_like=True):
    """A token, as stored in its row."""

    id: str
    verifier: bytes
    access: Access
    deadline: int | None
    """When the token expires, on the cluster's clock, or None."""
    generation: int = 0
    """How often the token has lost a right. A row omits 0, as release 0.5.0 does."""


class TokenTable:
    """All valid tokens. Any thread may look them up in `by_id`."""

    def __init__(self, clock: ClusterClock, dirty: set[str]) -> None:
        """Whenever a row changes, its name is added to `dirty`."""
        self.by_id: dict[str, TokenRecord] = {}
        self.by_name: dict[str, TokenRecord] = {}
        self.owners: dict[int, str] = {}
        """Maps each session that belongs to a token to the id of that token."""
        self.sessions: dict[str, dict[int, int]] = {}
        """For each token, its sessions, each with the size of the results that it keeps."""
        self.news: deque[str] = deque(maxlen=1000)
        """What has happened to tokens, for the node's log. This is not part of the replicated state."""
        self.version = object()
        """Replaced whenever a token is changed or removed."""
        self._clock = clock
        self._dirty = dirty
        self._numbers: dict[str, int] = {}  # `Deadlines` needs a number for each token that expires
        self._next_number = count().__next__

    def create(self, op: cmd.CreateToken) -> bool:
        """Apply `CreateToken`."""
        if op.name in self.by_name or op.id in self.by_id:
            return False
        self._add(TokenRecord(op.id, op.verifier, Access(op.name, op.read, op.write), self._deadline(op.ttl_ms)))
        self._dirty.add(f"{TOKEN_ROW}:{op.id}")
        self.news.append(f"the token {op.name!r} was created, to read {list(op.read)} and write {list(op.write)}")
        return True

    def update(self, token: TokenRecord, op: cmd.UpdateToken) -> bool:
        """Apply `UpdateToken` to a token. Returns whether it has lost a right."""
        old = token.access
        new = Access(old.name, old.read if op.read is None else op.read, old.write if op.write is None else op.write)
        is_narrowed = not new.covers(old)
        deadline = self._deadline(op.ttl_ms) if op.sets_ttl else token.deadline
        self._retire(token, f"was updated, to read {list(new.read)} and write {list(new.write)}")
        self._add(TokenRecord(token.id, token.verifier, new, deadline, token.generation + is_narrowed))
        return is_narrowed

    def _deadline(self, ttl_ms: int | None) -> int | None:
        return None if ttl_ms is None else min(self._clock.now + ttl_ms, LATEST)

    def _add(self, token: TokenRecord) -> None:
        """Index a token's record, and start its timer if it expires."""
        self.sessions.setdefault(token.id, {})
        self.by_id[token.id] = token
        self.by_name[token.access.name] = token
        if token.deadline is not None:
            number = self._next_number()
            self._numbers[token.id] = number
            self._clock.tokens.set(number, token.deadline)

    def remove(self, token: TokenRecord, why: str) -> None:
        """Remove a token that has no sessions left. `why` is for the log."""
        del self.by_id[token.id], self.by_name[token.access.name], self.sessions[token.id]
        self._retire(token, why)

    def _retire(self, token: TokenRecord, why: str) -> None:
        """Cancel the deadline of a token's record that is removed or replaced, and note the change for disk and log."""
        if token.deadline is not None:
            self._clock.tokens.set(self._numbers.pop(token.id), None)
        self._dirty.add(f"{TOKEN_ROW}:{token.id}")
        self.version = object()
        self.news.append(f"the token {token.access.name!r} {why}")

    def expired(self) -> list[TokenRecord]:
        """Return the tokens whose deadline the clock has reached."""
        due = {number for _, number in self._clock.tokens.due(self._clock.now)}
        if not due:
            return []
        return [self.by_id[token_id] for token_id in sorted(self._numbers) if self._numbers[token_id] in due]

    def add_session(self, session: int, token_id: str) -> None:
        """Record that a session belongs to a token."""
        self.owners[session] = token_id
        self.sessions[token_id][session] = 0
        self._dirty.add(f"{SESSION_ROW}:{session}")

    def forget_session(self, session: int) -> None:
        """Forget which token a session belongs to, if any."""
        if (token_id := self.owners.pop(session, None)) is not None:
            del self.sessions[token_id][session]
            self._dirty.add(f"{SESSION_ROW}:{session}")

    def row(self, kind: str, name: str) -> bytes | None:
        """Return a row, or None if there is no such token or session."""
        content = self.by_id.get(name) if kind == TOKEN_ROW else self.owners.get(int(name))
        if isinstance(content, TokenRecord) and not content.generation:
            return msgspec.msgpack.encode(msgspec.structs.astuple(content)[:-1])  # without `generation`
        return None if content is None else msgspec.msgpack.encode(content)

    def load(self, tokens: Iterable[tuple[str, bytes]], sessions: Iterable[tuple[int, bytes]]) -> None:
        """Load the tokens and their sessions from their rows. The caller sets the sizes of the results."""
        for _, data in tokens:
            self._add(msgspec.msgpack.decode(data, type=TokenRecord))
        for session, data in sessions:
            token_id = msgspec.msgpack.decode(data, type=str)
            self.owners[session] = token_id
            self.sessions[token_id][session] = 0
