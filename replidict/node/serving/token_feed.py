"""`TokenFeed`: the effects for a process that has connected with an access token, and so is not trusted.

A *pin* is a single key that a process copies besides its prefixes.

Rules:

1. The process is told only what its token may read, and only of its token's sessions, leases and requests. The lease of
   a copied key gets another number if it is not the token's (see `calls.token_answers`).
2. The state machine decides what a batch may do, by the token of its session. So the node must only make sure that the
   session is that of the connection's token. A session never changes its owner, and its number is never used again.
3. Commands are encoded anew, because nodes judge log entries by their first bytes. An operation with a key or value
   that no program could have encoded is replaced, so that it doesn't reach the log. So is one above the cluster's
   feature level, which would stop the members that lack it.
4. All processes of a token share an `Allowance` for what they make the node hold. One that asks for more is
   disconnected. Nothing is given back to the allowance until the process has read the answer.
5. A full connection may hold several large values. So while a token has `BACKLOGS_MAX` of them, its other processes get
   no effects. Those that have been full for `STALLED` seconds are then disconnected.
6. The process chooses the ids of its leases and requests, and can make them collide in a hash table. So it may add at
   most `IDS_MAX` between two updates, besides those of its first subscription.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from itertools import accumulate, chain, count
from math import inf
from time import thread_time
from typing import override

from msgspec.structs import replace

from replidict.calls.token_answers import answer_for, check_query
from replidict.errors import AccessDenied, EncodingError, ReadTimeout
from replidict.fsm import commands as cmd
from replidict.fsm.access.guard import QUERY_KEYS_MAX, TOO_MANY_KEYS, lease_of, result_bytes
from replidict.fsm.access.rights import Access, Touch
from replidict.fsm.access.tokens import TokenRecord
from replidict.fsm.access.touches import LONG_KEY, is_slow_key, key_touch
from replidict.fsm.access.work import BATCH_WORK, count_keys, work_of
from replidict.fsm.frozendicts import carries_frozendict
from replidict.fsm.outcomes import BatchApplied, Refusal, SessionOpened
from replidict.fsm.values.codec import LABEL, decode_key, encode_key
from replidict.fsm.values.decoding import FROZENDICT_LEVEL, has_more_parts
from replidict.messages import copy_messages as msg
from replidict.messages import effects as fx
from replidict.messages.queries import Find, Query, pack_text, unpack_text
from replidict.node.serving.chunks import EFFECT_BYTES, Stream
from replidict.node.serving.effect_feed import EffectFeed, EffectFeeds, subscribed_numbers
from replidict.node.serving.pending_queries import PendingQueries
from replidict.node.serving.token_holders import IDS_MAX, QUERY_PARTS, is_value
from replidict.options import Options
from replidict.runtime.long_work import with_keep_alive
from replidict.transport.framing import FrameConnection, WireError

ALLOWANCE_BYTES = 256 * 1024 * 1024
"""How much memory the watches, queries, unanswered writes and unread results of one token may take on a node."""

WATCHES_MAX = 10_000
"""How many watches, registrations and copied prefixes one process may have."""

BATCHES_MAX = 64
"""How many batches of one process may wait for their outcome, or have an outcome that it has not read."""

ITEM_BYTES = 2048
"""How many bytes of the allowance a watch, pin or query uses, besides its key."""

CHARACTER_BYTES = 4
"""The most memory that one character of a str takes."""

DECODED = 16
"""How many times larger a query may be in memory than in its message."""

BACKLOGS_MAX = 16
STALLED = 5.0

NONCE_BYTES = 16

SEARCH_SHARE = 0.5
"""The node's thread checks the ranges that transactions have read. One token gets this share of its time for that."""

SEARCH_BURST = 2.0
"""How many seconds in a row one token gets for those checks."""


class Allowance:
    """The memory and processor time that the processes of one token use on a node."""

    def __init__(self) -> None:
        self.used = 0
        self.search_debt_until = -inf
        """When the time that the node has spent on the token's ranges is within `SEARCH_SHARE` again."""
        self.backlogs: dict[FrameConnection, float] = {}
        """The connections that may still be full, each with the time at which it became so."""


class TokenQueries(PendingQueries):
    """The queries of one process with a token."""

    access: Access
    allowance: Allowance

    @override
    def ask(self, message: msg.AskQuery) -> None:
        if has_more_parts(message.query, QUERY_PARTS):
            self._finish(self._failed(message.number, ValueError(TOO_MANY_KEYS)))
        else:
            super().ask(message)

    @override
    def _visible(self, prefix: str | None) -> Sequence[str] | None:
        return None if prefix is None and self.access.reads_all else self.access.visible(prefix or "")

    @override
    def _check(self, query: Query) -> None:
        super()._check(query)
        try:
            check_query(self.access, query)
        except AccessDenied as error:
            self._node.log_refusal(self.access.name, str(error))
            raise

    @override
    def _answer_to(self, query: Query) -> fx.Answer:
        """Answer a query. Checking the key ranges that a transaction has read may take long, so each token gets only
        `SEARCH_SHARE` of the node's time for that. Raises `ReadTimeout` if the token has used too much."""
        has_ranges = isinstance(query, Find) and query.expected is not None and query.expected.ranges
        if not has_ranges:
            return answer_for(self.access, self._node, query)
        allowance = self.allowance
        began = self._node.engine.clock()
        # Each second of CPU time puts the token 1 / SEARCH_SHARE seconds in debt. It may owe `SEARCH_BURST` CPU
        # seconds.
        if allowance.search_debt_until > began + SEARCH_BURST / SEARCH_SHARE:
            raise ReadTimeout(f"the transactions of the token {self.access.name!r} keep this node too busy: try again")
        cpu_before = thread_time()
        try:
            return answer_for(self.access, self._node, query)
        finally:
            spent = thread_time() - cpu_before
            allowance.search_debt_until = max(allowance.search_debt_until, began) + spent / SEARCH_SHARE


class TokenFeed(EffectFeed):
    """The effects for one process with a token."""

    _queries: TokenQueries

    def __init__(
        self,
        feeds: EffectFeeds,
        connection: FrameConnection,
        wake: Callable[[], None],
        token: TokenRecord,
        allowance: Allowance,
    ) -> None:
        super().__init__(feeds, connection, wake)
        self._token = token
        self._access = token.access
        self._allowance = allowance
        self._options = feeds.node.engine.state.options
        # This process's share of the allowance: by the number of a watch, pin or query, the id of a command, or a
        # purpose such as "next" (what the next update holds) or "sending" (what the current one holds).
        self._charges: dict[Hashable, int] = {}
        self._has_subscribed = False
        self._requested_prefixes: tuple[str, ...] = ()  # the prefixes that the process would copy if it could read them
        self._new_ids = 0  # how many lease and request ids the process has added since the last update
        self._aliases: dict[int, int] = {}  # the numbers under which the process knows the leases of others
        self._next_alias = count(-1, -1).__next__
        self._queries.allowance = allowance
        self._grant_rights()

    @override
    def _new_queries(self) -> TokenQueries:
        return TokenQueries(self._node, self._feeds.workers, self._gatherings, self._wake)

    # -- rights -------------------------------------------------------------------------------------------------------

    @property
    def has_begun(self) -> bool:
        """Whether the first update has been made."""
        return self._sent_index >= 0

    def widen(self, token: TokenRecord) -> None:
        """Use a later version of the token, which has lost no right, from the next update on."""
        self._token = token
        self._notify()

    def _grant_rights(self) -> None:
        """Tell the process what it may do, and copy what it may now read."""
        access = self._token.access
        self._access = access
        self._queries.access = access
        self._connection.send(msg.encode(msg.Granted(access.name, access.read, access.write, self._token.generation)))
        self._add_prefixes(access.visible(*self._requested_prefixes))

    # -- the allowance ------------------------------------------------------------------------------------------------

    def _charge(self, name: Hashable, size: int) -> None:
        self._charges[name] = self._charges.get(name, 0) + size
        self._allowance.used += size

    def _refund(self, name: Hashable) -> int:
        size = self._charges.pop(name, 0)
        self._allowance.used -= size
        return size

    def _reserve(self, name: Hashable, size: int) -> None:
        """Charge `size` bytes to the token's allowance of memory under `name`. Raises `WireError` if they don't fit."""
        if self._allowance.used + size > ALLOWANCE_BYTES:
            raise self._log_excess(f"its processes make this node hold more than {ALLOWANCE_BYTES >> 20} MiB")
        self._charge(name, size)

    def _count_ids(self, more: int) -> None:
        """Limit the ids that a process adds between two updates, because it could choose ids whose hashes collide."""
        self._new_ids += more
        if self._new_ids > IDS_MAX:
            raise self._log_excess(
                f"a process asks for more than {IDS_MAX:,} leases, locks or jobs without waiting for the answers"
            )

    def _log_excess(self, why: str) -> WireError:
        """Log that the token has exceeded a limit. Returns an error that disconnects the process if it is raised."""
        text = f"the token {self._access.name!r} has exceeded a limit: {why}"
        self._node.log_refusal(self._access.name, text)
        return WireError("protocol", text)

    @override
    def _has_room(self) -> bool:
        """Whether more may be queued. Nothing may while too many of the token's connections are full."""
        if self._connection.full or self._connection.dead:
            return False
        backlogs = self._allowance.backlogs
        if len(backlogs) >= BACKLOGS_MAX:
            self._prune_backlogs()
        return len(backlogs) < BACKLOGS_MAX

    def _prune_backlogs(self) -> None:
        """Close the token's connections that have been full for too long, and forget those that are closed or have
        drained."""
        backlogs = self._allowance.backlogs
        for connection, full_since in [*backlogs.items()]:
            if connection.full and not connection.dead and self._node.engine.clock() >= full_since + STALLED:
                self._log_excess("a process doesn't read what it is sent, and holds up the token's other processes")
                connection.close()
            if connection.dead or not connection.full:
                del backlogs[connection]

    @override
    def _send(self, effects: list[fx.Effect]) -> None:
        super()._send(effects)
        if self._connection.full:
            self._allowance.backlogs[self._connection] = self._node.engine.clock()

    @property
    @override
    def waits_for_entries(self) -> bool:
        """Also True while the token's other connections are full, because nothing calls `wake` when they drain."""
        return super().waits_for_entries or len(self._allowance.backlogs) >= BACKLOGS_MAX

    # -- messages from the process ------------------------------------------------------------------------------------

    @override
    def subscribe(self, subscription: msg.Subscribe) -> None:
        """Check a subscription against the token's limits, charge its memory to the token's allowance, and subscribe to
        the part that the token may read."""
        numbers = subscribed_numbers(subscription)
        if len({*numbers}) < len(numbers):
            raise ValueError("a subscription uses the same id for two of its watches or keys")
        id_count = len(subscription.leases) + len(subscription.requests)
        if self._has_subscribed:
            self._count_ids(id_count)
        self.cancel(numbers)  # a number that is used again replaces its earlier watch or pin
        self._check_watch_limits(subscription)

        name_bytes = sum(CHARACTER_BYTES * len(name or "") for _, name in subscription.requests)
        self._reserve("next", EFFECT_BYTES * id_count + name_bytes)  # for what the next update will hold
        charges = self._charges_for_watches(subscription)
        prefixes = [] if self._has_subscribed else self._choose_prefixes(subscription.prefixes)
        if subscription.resume is not None:
            resumed_prefixes = with_keep_alive(subscription.resume.prefixes)
            self._reserve("next", sum(EFFECT_BYTES + len(prefix) for prefix in resumed_prefixes))
        # All watches and pins must fit into the allowance, but only the permitted ones stay charged.
        self._reserve("subscribing", sum(charges.values()))
        self._refund("subscribing")

        permitted = self._readable_part(subscription, prefixes)
        self._has_subscribed = True
        super().subscribe(permitted)
        for number in subscribed_numbers(permitted):
            self._charge(number, charges[number])

    def _check_watch_limits(self, subscription: msg.Subscribe) -> None:
        """Raise `WireError` if the subscription has too many long keys, or gives the process too many watches."""
        keys = [key for _, key in subscription.pins] + [watch.key or b"" for watch in subscription.watches]
        if count_keys(keys) > QUERY_KEYS_MAX:
            raise self._log_excess(
                "a process watches too many long keys that are not str. Watch fewer of them, or use str keys"
            )
        if len(self._watches) + len(self._pins) + len(keys) + len(subscription.prefixes) > WATCHES_MAX:
            raise self._log_excess(
                f"a process has more than {WATCHES_MAX:,} watches, registrations and prefixes to copy"
            )

    def _charges_for_watches(self, subscription: msg.Subscribe) -> dict[int, int]:
        """Return how many bytes of the allowance each pin and watch needs, by its number. Raises `ValueError` if any
        key or prefix of the subscription is too long."""
        lengths = {number: len(key) for number, key in subscription.pins}
        for watch in subscription.watches:
            lengths[watch.number] = len(watch.key or b"") + len(watch.prefix or b"")
        longest = max([*lengths.values(), *map(len, subscription.prefixes)], default=0)
        if longest > self._options.max_key_bytes:
            raise ValueError(f"a key or prefix is too long: this node allows {self._options.max_key_bytes:,} bytes")
        return {number: ITEM_BYTES + CHARACTER_BYTES * length for number, length in lengths.items()}

    def _choose_prefixes(self, requested: list[bytes]) -> list[bytes]:
        """Record and charge for the prefixes of the first subscription. Later ones can't add any. Returns the prefixes
        of what the token may read under them."""
        self._requested_prefixes = tuple(map(unpack_text, requested))
        visible = self._access.visible(*self._requested_prefixes)
        stored = {*self._requested_prefixes, *visible}
        self._reserve("prefixes", sum(ITEM_BYTES + CHARACTER_BYTES * len(prefix) for prefix in stored))
        return [*map(pack_text, visible)]

    def _readable_part(self, subscription: msg.Subscribe, prefixes: list[bytes]) -> msg.Subscribe:
        """Return the subscription with these prefixes, and without the keys that the token may not read."""

        def may_read(key: bytes) -> bool:
            return self._access.allows(key_touch(key, writes=False))

        pins = [(number, key) for number, key in with_keep_alive(subscription.pins) if may_read(key)]
        watches = [each for each in with_keep_alive(subscription.watches) if each.key is None or may_read(each.key)]
        return replace(subscription, prefixes=prefixes, pins=pins, watches=watches)

    @override
    def ask(self, message: msg.AskQuery) -> None:
        if message.number in self._charges:
            raise ValueError(f"the query id {message.number} is already in use on this connection")
        self._reserve(message.number, ITEM_BYTES + DECODED * len(message.query))
        super().ask(message)

    @override
    def cancel(self, numbers: Iterable[int]) -> None:
        numbers = [*numbers]
        super().cancel(with_keep_alive(numbers))
        for number in with_keep_alive(numbers):
            self._refund(number)

    @override
    def end(self) -> None:
        super().end()
        self._allowance.backlogs.pop(self._connection, None)
        for name in [*self._charges]:
            self._refund(name)

    @override
    def accept(self, command: cmd.Batch | cmd.OpenSession, encoded: bytes) -> bytes | None:
        """Check a command, and encode it anew, so that the log gets only the fields that were checked."""
        if len(self._awaited_commands) + len(self._outcomes) >= BATCHES_MAX:
            raise self._log_excess(
                f"a process sends more than {BATCHES_MAX} batches of writes without waiting for the answers"
            )
        if isinstance(command, cmd.OpenSession):
            return self._accept_new_session(command.nonce, len(encoded))
        running_totals = accumulate(map(work_of, with_keep_alive(command.operations)))
        is_too_large = any(total > BATCH_WORK for total in running_totals)  # stops adding at the limit
        if is_too_large or not 0 <= command.sequence < 2**62:
            raise WireError("protocol", "it has sent an invalid batch: too large, or with a bad sequence number")
        if not self._owns_session(command):
            return None
        if not self.has_begun and any(map(self._is_too_new, with_keep_alive(command.operations))):
            return None  # this node may only be behind, and the process sends the batch again
        batch_id = command.session, command.sequence
        if batch_id not in self._awaited_commands:  # a resent batch adds no ids
            leases, requests = cmd.opened_by(command.operations)
            self._count_ids(len(leases) + len(requests))
        operations = [*map(self._checked, with_keep_alive(command.operations))]
        batch_class = cmd.TimedBatch if any(each.needs_time() for each in operations) else cmd.Batch
        batch = batch_class(command.session, command.sequence, command.acknowledged, operations)
        self._reserve(batch_id, ITEM_BYTES + len(encoded))
        return super().accept(batch, cmd.encode(batch))

    def _accept_new_session(self, nonce: bytes, size: int) -> bytes | None:
        """Like `accept`, for an `OpenSession`. It is replaced by a command that ties the session to the token."""
        if len(nonce) != NONCE_BYTES or self._is_awaited_by_other(nonce):
            raise WireError("protocol", "it has tried to open a session with an invalid nonce")
        command = cmd.OpenTokenSession(nonce, self._token.id)
        self._reserve(nonce, ITEM_BYTES + size)
        return super().accept(command, cmd.encode(command))

    def _is_awaited_by_other(self, nonce: bytes) -> bool:
        feed = self._feeds.of_outcome.get(nonce, self)
        return not isinstance(feed, TokenFeed) or feed._token.id != self._token.id

    def _owns_session(self, batch: cmd.Batch) -> bool:
        """Whether a batch's session belongs to this token. If not, the batch is refused with `NO_SESSION`, unless this
        node is behind: then the process sends it again after its first update."""
        machine = self._machine
        owner = machine.coordination.tokens.owners.get(batch.session)
        if batch.session in machine.sessions and owner == self._token.id:
            return True
        if batch.session <= machine.applied_index:  # a session is numbered by the log entry that opened it
            self._outcomes.append(fx.BatchOutcome(batch.session, batch.sequence, Refusal.NO_SESSION.name))
            self._notify()
        return False

    def _is_too_new(self, operation: cmd.Operation) -> bool:
        return self._needed_level(operation) > self._machine.level

    def _needed_level(self, operation: cmd.Operation) -> int:
        if self._machine.level < FROZENDICT_LEVEL and carries_frozendict(operation):
            return FROZENDICT_LEVEL
        return operation.needed_level()

    def _checked(self, operation: cmd.Operation) -> cmd.Operation:
        """Return the operation, or a `RefusedWrite` in its place if it needs a higher feature level than the cluster
        has, or has a key or value that is malformed or too large."""
        if self._is_too_new(operation):
            return cmd.RefusedWrite(
                f"NotCommitted: the cluster has not reached feature level {self._needed_level(operation)}"
            )
        try:
            check_encoded(operation, self._options)
        except EncodingError as error:
            return cmd.RefusedWrite(f"EncodingError: {error}")
        return operation

    # -- what the process is told -------------------------------------------------------------------------------------

    @override
    def on_outcome(self, command_id: tuple[int, int] | bytes, outcome: SessionOpened | BatchApplied) -> None:
        """Queue an outcome, charge it to the token's allowance until it is sent, and log the writes it denies."""
        super().on_outcome(command_id, outcome)
        results = outcome.results if isinstance(outcome, BatchApplied) and isinstance(outcome.results, list) else []
        command_bytes = 0 if command_id in self._awaited_commands else self._refund(command_id)
        self._charge("next", result_bytes(results) + command_bytes)  # until the next update has been sent
        for result in results:
            if type(result) is str and result.startswith(AccessDenied.__name__):
                self._node.log_refusal(self._access.name, result.partition(": ")[2])

    def last_outcomes(self) -> tuple[list[fx.Effect], bool]:
        """Return the outcomes that the process has not been sent, and whether it then knows those of all its batches
        that this node has applied."""
        return self._outcomes, self._update is None and not self._needs_all_keys

    @override
    def _begin_update(self) -> Stream:
        """Begin an update. The memory for the queries and batches that it answers stays charged to the token's
        allowance until the update has been sent."""
        answered = self._queries.due()
        self._new_ids = 0
        if self._access != self._token.access:  # `widen` has added rights
            self._grant_rights()
        update = super()._begin_update()
        self._charge("sending", sum(map(self._refund, ["next", *answered])))
        self._refund("followed")  # replace the charge for the leases and requests that the process follows
        self._charge("followed", EFFECT_BYTES * (len(self._leases) - len(self._aliases) + len(self._requests)))
        return chain(update, self._after_update())

    def _after_update(self) -> Stream:
        """Refund what an update was charged. This yields nothing, but runs only once the update has been sent."""
        self._refund("sending")
        yield from ()

    @override
    def _readable(self, wanted: Callable[[Hashable], bool]) -> Callable[[Hashable], bool]:
        return lambda key: wanted(key) and self._access.may_read(key)

    def _owns(self, lease: int | None) -> bool:
        return lease is not None and self._machine.coordination.leases.owner(lease) == self._token.id

    @override
    def _lease_of_row(self, lease: int) -> int:
        """Return the number under which the process knows a lease. A lease of another owner gets an alias."""
        if lease not in self._aliases and not self._owns(lease):
            self._aliases[lease] = self._next_alias()
        return self._aliases.get(lease, lease)

    @override
    def _lease_state(self, lease: int) -> fx.LeaseState:
        """Describe a lease. Another owner's is reported as ended, unless the process follows it or has an alias."""
        if lease not in self._aliases and lease not in self._leases and not self._owns(lease):
            return fx.LeaseState(lease, None)
        state = super()._lease_state(lease)
        number = self._aliases.get(lease, lease)
        if state.deadline is None:  # the lease has ended
            self._aliases.pop(lease, None)
        return fx.LeaseState(number, state.deadline)

    @override
    def _standing(self, request: int, lock_name: str | None) -> fx.Standing:
        lease = lease_of(self._machine.coordination, request, lock_name)
        return super()._standing(request, lock_name) if lease is None or self._owns(lease) else fx.Standing(request)

    @override
    def _progress(self, is_whole: bool) -> fx.Progress:
        progress = super()._progress(is_whole)
        locks = [name for name in progress.transact_locks if self._access.allows(Touch("lock", name))]
        return replace(progress, transact_locks=locks)


def check_encoded(operation: cmd.Operation, options: Options) -> None:
    """Raise `EncodingError` if a key or value of an operation is too large, or malformed."""
    limit = options.max_key_bytes
    for key in with_keep_alive(operation.named_keys()):
        if len(key) > limit:
            raise EncodingError(f"a key has {len(key):,} bytes, more than the node's Options(max_key_bytes={limit})")
        if is_slow_key(key):
            raise EncodingError(f"a token may not {LONG_KEY.name}: use a shorter one")
        if not _is_key(key):
            raise EncodingError("these bytes are not a key")
    for part in cmd.parts_of(operation):
        if any(len(name.encode()) > limit for name in cmd.names_touched(part, "prefix", "entries")):
            raise EncodingError(f"a prefix is longer than the node's Options(max_key_bytes={limit})")
        for value in _values_of(part):
            # A custom codec's label doesn't count. After `LABEL`, it has a length byte and up to 255 more.
            if len(value) > options.max_value_bytes + len(LABEL) + 256:
                raise EncodingError(
                    f"a value has {len(value):,} bytes, more than the node's "
                    f"Options(max_value_bytes={options.max_value_bytes})"
                )
            if not is_value(value):
                raise EncodingError("these bytes are not a value")


def _values_of(part: cmd.Part) -> Sequence[bytes]:
    """Return the encoded values in the fields of an operation, but not in the operations that it contains."""
    if isinstance(part, cmd.Replace) and part.revision == 0:  # that stores nothing, and has a placeholder
        return ()
    return part.traits.values(part)


def _is_key(data: bytes) -> bool:
    try:
        return encode_key(decode_key(data)) == data
    except EncodingError:
        return False
