"""Sends effects (see `messages.effects`) to the processes that copy only some keys, and answers their queries.

An *update* is a group of effects that describes the node's state at one log index. A *pin* is a single key that a
process copies besides its prefixes. A `Tap` reads the changes for one prefix, pin or watch from the watch history.

Rules:

1. A write that doesn't concern a process costs nothing for it. Indexes lead from a key, batch, lease or request to the
   processes that it concerns, and only those are woken.
2. An update describes one moment, and an answer is part of an update that is at least as new. So changes and answers
   reach a process in one order.
3. Nothing piles up for a process that doesn't read. Its changes wait in the node's history, and if that drops them, the
   process gets its keys again, and its watches are told. It runs one scan at a time, which keeps a reference to each
   key, but no view of the dict.
4. Each step does a limited amount of work. The pages of a scan never delay an update.
5. A process gets the outcomes of the batches that it has sent on this connection, and no others. It resends a batch
   after reconnecting, and the copy returns the results of the original.
6. A process that reconnects gets only what has changed since its last update, if the node's history of changes and of
   deadlines reaches back that far. It is also told again which of its keys have a lease.
7. A process's revision may be as old as its last ping. If the history has dropped changes since then, a watch "from now
   on" begins after them, unless the process may have read the older values from its copy after it opened the watch.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import override

from msgspec.structs import replace

from replidict.fsm import commands as cmd
from replidict.fsm.access.rights import LOCK_KEY_MAX, TRANSACT_LOCK, outermost
from replidict.fsm.key_range import KeyRange
from replidict.fsm.outcomes import BatchApplied, Changes, Item, KeyChange, Outcome, Refusal, SessionOpened
from replidict.fsm.size.total import size_of
from replidict.fsm.state_machine import SETTINGS, StateMachine
from replidict.fsm.values.equality import canonical_key
from replidict.local_copy.locks import standing_in
from replidict.local_copy.watch_history import ChangeIndex, Interest, Tap
from replidict.messages import copy_messages as msg
from replidict.messages import effects as fx
from replidict.messages.queries import pack_text, unpack_text
from replidict.node.raft_node import RaftNode
from replidict.node.serving import chunks
from replidict.node.serving.chunks import Gathering, Stream, effect_bytes, gather, search_changes
from replidict.node.serving.feed import Feed
from replidict.node.serving.pending_queries import PENDING_MAX, PendingQueries
from replidict.runtime.long_work import with_keep_alive
from replidict.runtime.threads import Workers
from replidict.transport.framing import FrameConnection, WireError

TRANSACT_LOCKS_MAX = 64
"""How many locks of transactions an update lists. A transaction whose lock is left out just starts to wait for it a bit
later."""

RETIMED_MAX = 10_000
"""If a process has not been told of this many new deadlines, it gets all its keys again instead."""

LEASED_MAX = 100_000
"""If the dict has this many keys with a lease, a process that reconnects gets all its keys again."""


type _Batches = dict[int, tuple[Sequence[KeyChange], ChangeIndex | None]]
"""Batches of changes from the watch history, by their number. A large one comes with an index of its keys."""


class EffectFeeds:
    """The feeds of one node, with indexes that find the feeds that a change concerns. Only the node's thread may use
    it."""

    def __init__(self, node: RaftNode, workers: Workers) -> None:
        """`workers` answer the queries that may take long."""
        self.node = node
        self.workers = workers
        self.feeds: dict[EffectFeed, None] = {}
        self.of_outcome: dict[tuple[int, int] | bytes, EffectFeed] = {}
        """The feed that waits for a batch, by its session and sequence number, or for a session, by its nonce."""
        self.of_lease: dict[int, dict[EffectFeed, None]] = {}
        self.of_request: dict[int, dict[EffectFeed, None]] = {}
        self.of_prefix: dict[str, dict[EffectFeed, None]] = {}
        self.of_pin: dict[Hashable, dict[EffectFeed, None]] = {}
        self.destroyed = 0
        """How many streams and queues were destroyed. A process that sees this change forgets which ones exist."""
        self.transact_locks: list[str] = []

    def add(self, feed: EffectFeed) -> None:
        """Begin to serve the feed of a process."""
        if not self.feeds:
            self.node.observers += (self,)
            self._note_transact_locks(self.node.lock_names)
        self.feeds[feed] = None

    def remove(self, feed: EffectFeed) -> None:
        """Forget the feed of a process that has gone."""
        del self.feeds[feed]
        if not self.feeds:
            self.node.observers = tuple(each for each in self.node.observers if each is not self)

    def on_outcome(self, outcome: Outcome) -> None:
        """Pass an outcome on to the process that waits for it."""
        if outcome is not None:
            command_id = outcome.nonce if isinstance(outcome, SessionOpened) else (outcome.session, outcome.sequence)
            if (feed := self.of_outcome.get(command_id)) is not None:
                feed.on_outcome(command_id, outcome)

    def on_changes(self, changes: Changes) -> None:
        """Tell the feeds of the leases, lock requests and deadlines that have changed. Also keep track of two things
        that every update reports: how many streams and queues were destroyed, and which locks transactions use."""
        for row, data in changes.system_rows.items():
            kind, _, name = row.partition(":")
            if kind == "lease":
                for feed in self.of_lease.get(int(name), ()):
                    feed.on_lease(int(name))
            elif kind == "series" and data is None:  # the row of a stream or queue was deleted
                self.destroyed += 1
            elif kind == "lock" and name.startswith(TRANSACT_LOCK):
                other_locks = [each for each in self.transact_locks if each != name]
                self._note_transact_locks([*other_locks, name] if data else other_locks)
        for request in changes.requests:
            for feed in self.of_request.get(request, ()):
                feed.on_request(request)
        for key in changes.retimed:  # the keys whose deadline has changed
            for feed in self._feeds_that_copy(key):
                feed.on_retimed(key)

    def _feeds_that_copy(self, key: Hashable) -> Iterator[EffectFeed]:
        yield from self.of_pin.get(key, ())
        for prefix, feeds in self.of_prefix.items():
            if fx.is_under(key, (prefix,)):
                yield from feeds

    def on_snapshot_installed(self) -> None:
        """Send everything again, because the entries that led to this state are unknown. `destroyed` needn't change,
        since a process also forgets its streams and queues when its copy is replaced."""
        self._note_transact_locks(self.node.lock_names)
        for feed in self.feeds:
            feed.begin_again()

    def _note_transact_locks(self, names: Iterable[str]) -> None:
        self.transact_locks = [name for name in names if len(name) <= 2 * LOCK_KEY_MAX][-TRANSACT_LOCKS_MAX:]


class EffectFeed(Feed):
    """The effects for one process."""

    def __init__(self, feeds: EffectFeeds, connection: FrameConnection, wake: Callable[[], None]) -> None:
        """`wake` is called when `send` has something to do."""
        self._feeds = feeds
        self._node = feeds.node
        self._machine = feeds.node.machine
        self._connection = connection
        self._wake = wake
        # What the process has asked for.
        self._prefixes: tuple[str, ...] = ()
        self._pins: dict[int, Hashable] = {}
        self._watches: dict[int, Tap] = {}
        self._taps: dict[str | int, Tap] = {}  # of the copied keys, by prefix or by the number of the pin
        self._leases: set[int] = set()
        self._requests: dict[int, str | None] = {}  # requests for locks and jobs, each with its lock's name, if any
        # The commands that have no outcome yet, each with the leases and requests that it opens.
        self._awaited_commands: dict[tuple[int, int] | bytes, tuple[list[int], dict[int, str | None]]] = {}
        # What the next update must have.
        self._has_news = True
        self._has_changes = True  # whether the news is more than replies and the node's progress
        self._needs_all_keys = True
        self._resume: msg.Resume | None = None
        self._new_prefixes: list[str] = []
        self._owed_index = 0  # an update is due once this log index is applied
        self._changed_watches: dict[int, bool] = {}  # True for those that are not confirmed yet
        self._changed_leases: set[int] = set()
        self._changed_requests: dict[int, None] = {}
        self._changed_keys: dict[Hashable, None] = {}  # copied keys that have changed without an event
        self._new_pins: dict[Hashable, bytes] = {}  # the keys of new pins, each with its encoded form
        self._outcomes: list[fx.Effect] = []
        # What is being sent.
        self._update: Stream | None = None
        self._gatherings: deque[Gathering] = deque()
        self._sent_index = -1  # the log index of the last update
        self._copy_changed_at = 0  # the revision of the last update that had changes for the copy
        self._settings: list[bytes | None] = []
        self._queries = self._new_queries()
        feeds.add(self)

    # -- messages from the process ------------------------------------------------------------------------------------

    def subscribe(self, subscription: msg.Subscribe) -> None:
        """Add prefixes, pins, watches, leases and requests to the process's subscription."""
        history = self._node.history
        feeds = self._feeds
        history.follow()
        self._add_prefixes(map(unpack_text, subscription.prefixes))
        if self._sent_index < 0 and subscription.resume is not None:  # only before the first update
            self._resume = subscription.resume
        self.cancel(subscribed_numbers(subscription))
        for number, encoded_key in subscription.pins:
            key = canonical_key(encoded_key)
            self._pins[number] = key
            self._taps[number] = Tap(history, Interest(frozenset([key])), self._notify, history.newest, is_watch=False)
            self._changed_keys[key] = None
            self._new_pins[key] = encoded_key
            _add(feeds.of_pin, key, self)
        for watch in subscription.watches:
            keys = None if watch.key is None else frozenset([canonical_key(watch.key)])
            interest = Interest(keys, None if watch.prefix is None else unpack_text(watch.prefix))
            wake = partial(self._on_watch, watch.number)
            self._watches[watch.number] = Tap(history, interest, wake, self._start_of(watch), is_watch=True)
            self._changed_watches[watch.number] = True  # it is new, so the next update confirms it
        self._track(subscription.leases, dict(subscription.requests))

    def _add_prefixes(self, prefixes: Iterable[str]) -> None:
        """Add to the prefixes that the process copies. The next update has their keys."""
        history = self._node.history
        new_prefixes = sorted({*prefixes} - {*self._prefixes})
        self._prefixes += (*new_prefixes,)
        self._new_prefixes += new_prefixes
        for prefix in new_prefixes:
            interest = Interest(prefix=prefix or None)
            self._taps[prefix] = Tap(history, interest, self._notify, history.newest, is_watch=False)
            _add(self._feeds.of_prefix, prefix, self)

    def _start_of(self, watch: msg.Watched) -> int:
        """Return the revision after which a watch begins: the one that its caller has `wanted`, or else `after`, the
        last one that the process has heard of. A watch "from now on" skips changes that the history has dropped,
        unless the process's copy may still have shown the older values."""
        history = self._node.history
        if watch.wanted is not None:  # a revision that this node has not reached may be from another cluster
            return watch.wanted if watch.after < watch.wanted <= history.newest else watch.after
        is_copy_current = not self._needs_all_keys and watch.after >= self._copy_changed_at
        if is_copy_current and not any(tap.has_lost for tap in self._taps.values()):
            return max(watch.after, history.oldest)
        return watch.after

    @override
    def accept(self, command: cmd.Batch | cmd.OpenSession, encoded: bytes) -> bytes | None:
        """Wait for the outcome of a command that the process has sent. Returns what is to be sent to the
        leader, if anything."""
        command_id = command.nonce if isinstance(command, cmd.OpenSession) else (command.session, command.sequence)
        leases, requests = cmd.opened_by(() if isinstance(command, cmd.OpenSession) else command.operations)
        if len(self._awaited_commands) + len(self._outcomes) >= PENDING_MAX:
            raise WireError("protocol", f"it sends over {PENDING_MAX:,} batches without waiting for the answers")
        self._awaited_commands.setdefault(command_id, (leases, dict(requests)))
        self._feeds.of_outcome[command_id] = self
        return encoded

    def ask(self, message: msg.AskQuery) -> None:
        """Accept a query."""
        self._queries.ask(message)

    def awaits_leader(self, number: int) -> bool:
        """Whether a query is waiting until a leader confirms this node's copy, so that it can't be answered yet."""
        return self._queries.awaits_leader(number)

    def answer_at_once(self, message: msg.AskQuery) -> bool:
        """The short path for a read of one key: if there is nothing else to report, send an update that has only the
        answer. Returns False if the query has to go through `ask`."""
        self._follow_history()
        if self._has_news or self._update is not None or not self._has_room():
            return False
        if (answer := self._queries.look_up(message)) is None:
            return False
        self._sent_index = self._machine.applied_index
        self._send([answer, self._progress(is_whole=False)])
        return True

    def cancel(self, numbers: Iterable[int]) -> None:
        """End watches, pins and queries."""
        unpinned = set()
        for number in numbers:
            if number in self._watches:
                self._watches.pop(number).close()
            elif number in self._taps:
                self._taps.pop(number).close()
            if number in self._pins:
                unpinned.add(self._pins.pop(number))
            self._changed_watches.pop(number, None)
            self._queries.cancel(number)
        if unpinned:
            for key in unpinned.difference(self._pins.values()):  # another pin may have the same key
                _discard(self._feeds.of_pin, key, self)
                self._new_pins.pop(key, None)

    @override
    def end(self) -> None:
        """Remove this feed from all indexes."""
        feeds = self._feeds
        self.cancel([*self._watches, *self._pins])
        self._queries.end()
        feeds.remove(self)
        self._update = None
        self._gatherings.clear()
        for prefix in self._prefixes:
            self._taps.pop(prefix).close()
            _discard(feeds.of_prefix, prefix, self)
        for lease in self._leases:
            _discard(feeds.of_lease, lease, self)
        for request in self._requests:
            _discard(feeds.of_request, request, self)
        for command_id in self._awaited_commands:
            if feeds.of_outcome.get(command_id) is self:  # otherwise it was resent on a newer connection
                del feeds.of_outcome[command_id]

    # -- news ---------------------------------------------------------------------------------------------------------

    @override
    def report_progress(self, index: int = 0) -> None:
        self._owed_index = max(self._owed_index, index, self._machine.applied_index)
        self._has_news = self._has_news or self._machine.applied_index > self._sent_index

    @property
    def has_watches(self) -> bool:
        """Whether the process watches anything."""
        return bool(self._watches)

    def on_outcome(self, command_id: tuple[int, int] | bytes, outcome: SessionOpened | BatchApplied) -> None:
        """Queue the outcome of a command for the process. If the outcome is final, stop waiting for the command, and
        begin to report on the leases, and the requests for locks and jobs, that it has opened."""
        if isinstance(outcome, SessionOpened):
            self._outcomes.append(fx.SessionOutcome(outcome.nonce, outcome.session))
        else:
            results = outcome.results
            sent_results = results.name if isinstance(results, Refusal) else results
            self._outcomes.append(fx.BatchOutcome(outcome.session, outcome.sequence, sent_results))
            if results is Refusal.GAP:  # not final, because a resent copy of the batch may still be applied
                self._notify()
                return
        del self._feeds.of_outcome[command_id]
        leases, requests = self._awaited_commands.pop(command_id)
        if leases or requests:
            self._track(leases, requests)
        else:
            self._has_news = True
            self._wake()

    def on_lease(self, lease: int) -> None:
        """Report that a lease has changed."""
        self._changed_leases.add(lease)
        self._notify()

    def on_request(self, request: int) -> None:
        """Report that a request was granted or has ended."""
        self._changed_requests[request] = None
        self._notify()

    def on_retimed(self, key: Hashable) -> None:
        """Report that a copied key has a new deadline."""
        self._changed_keys[key] = None
        if len(self._changed_keys) > RETIMED_MAX:
            self._changed_keys = {}
            self._needs_all_keys = True
        self._notify()

    def begin_again(self) -> None:
        """Send all keys, leases and requests with the next update."""
        self._needs_all_keys = True
        self._notify()

    @override
    def replace_copy(self) -> None:
        self._resume = None

    def _on_watch(self, number: int) -> None:
        if number in self._watches:
            self._changed_watches.setdefault(number, False)  # True would mean a new watch that needs confirming
            self._notify()

    def _notify(self) -> None:
        """Have the next update look for changes."""
        self._has_news = True
        self._has_changes = True
        self._wake()

    def _track(self, leases: list[int], requests: dict[int, str | None]) -> None:
        """Begin to report on these leases, and on these requests for locks and jobs."""
        self._changed_leases.update(leases)
        self._changed_requests |= dict.fromkeys(requests)
        self._requests |= requests
        self._notify()

    # -- sending ------------------------------------------------------------------------------------------------------

    @override
    def send(self) -> int:
        """Do one step's share of the work for this process: collect keys, send part of a scan's answer, and send part
        of an update. Returns roughly how many bytes that was. Collecting keys counts as one chunk."""
        work = 0
        # Go on collecting keys even if the connection is full, because an unfinished `Gathering` keeps a view of the
        # dict.
        if self._gatherings:
            self._gatherings[0].advance()
            work += chunks.CHUNK_BYTES
            if self._gatherings[0].is_done:
                self._gatherings.popleft()
        if self._queries.can_scan:
            self._queries.begin_scan()
        if self._queries.pages is not None and self._has_room():
            self._queries.pages, size = self._send_chunk(self._queries.pages)
            work += size
        if self._update is None and self._needs_update and self._has_room():
            self._update = self._begin_update()
            if self._gatherings:
                self._send([])  # so that a process without a copy waits for as long as the search takes
        if self._update is not None and self._has_room():
            self._update, size = self._send_chunk(self._update)
            work += size
        if self._has_work:
            self._node.engine.needs_replication = True  # makes the node take another step soon; a short one is enough
        return work

    @property
    @override
    def is_idle(self) -> bool:
        return not (self._has_work or self.waits_for_entries)

    @property
    def is_busy(self) -> bool:
        """Whether something is being sent or searched that takes more than one call of `send`."""
        return self._update is not None or self._queries.pages is not None or bool(self._gatherings)

    @property
    def _has_work(self) -> bool:
        """Whether `send` can do something now."""
        sends = self._update is not None or self._queries.pages is not None or self._needs_update
        return bool(self._gatherings) or self._queries.can_scan or (sends and self._has_room())

    @property
    def waits_for_entries(self) -> bool:
        """Whether `send` may have work when more entries are applied, although `wake` is not called."""
        return self._owed_index > self._sent_index or bool(self._queries.answers)

    @property
    def _needs_update(self) -> bool:
        is_owed = self._machine.applied_index >= self._owed_index > self._sent_index
        return self._has_news or is_owed or bool(self._queries.due())

    def _send_chunk(self, stream: Stream) -> tuple[Stream | None, int]:
        """Send the next effects of a stream. Returns the stream, or None if it has ended, and the amount of work."""
        chunk = list[fx.Effect]()
        size = 0
        unfinished_stream = None
        for effect in stream:
            size += chunks.CHUNK_BYTES if effect is None else effect_bytes(effect)  # None ends this step's work
            if effect is not None:
                chunk.append(effect)
            if size >= chunks.CHUNK_BYTES:
                unfinished_stream = stream
                break
        if chunk:
            self._send(chunk)
        return unfinished_stream, size

    def _send(self, effects: list[fx.Effect]) -> None:
        self._connection.send(msg.encode(msg.Effects(fx.encode_effects(effects))))

    # -- updates ------------------------------------------------------------------------------------------------------

    def _begin_update(self) -> Stream:
        """Collect everything that the update needs now, so that it describes one moment, however long it takes to
        send."""
        self._follow_history()
        changes, is_whole = self._take_changes() if self._has_changes else ([], False)
        replies = [*self._outcomes, *self._queries.take_answers(), self._progress(is_whole)]
        self._outcomes = []
        self._has_news = False
        self._sent_index = self._machine.applied_index
        return chain(*changes, replies)

    def _take_changes(self) -> tuple[list[Iterable[fx.Effect | None]], bool]:
        """Return what an update says about keys, watches, leases and requests, and whether that replaces the copy."""
        self._has_changes = False
        streams, is_whole = self._keys_of_update()
        changed_items = map(self._machine.items.get, self._changed_keys)
        self._changed_keys = {}
        streams.append(self._rows([item for item in changed_items if item is not None]))
        # The process may still have received a row for an earlier pin of the same key, but not its removal.
        absent_keys = [encoded for key, encoded in self._new_pins.items() if key not in self._machine.items]
        self._new_pins = {}
        streams.append(map(fx.Removed, absent_keys))
        watches = self._changed_watches
        self._changed_watches = {}
        streams += self._events(watches)
        return [*streams, self._lease_states(), [*self._standings()]], is_whole

    def _follow_history(self) -> None:
        """Bring the watch history up to date, which wakes its readers that have new changes."""
        history = self._node.history
        if history.waiters.opened:
            history.follow()
            history.wake()

    def _take_batches(self, taps: Iterable[Tap]) -> list[Sequence[KeyChange]] | None:
        """Take the batches of changes that these readers of the watch history (*taps*) have not seen yet. Returns None
        if the history has dropped some of them."""
        history = self._node.history
        batch_ranges = [tap.take() for tap in taps if tap.first is not None]
        starts = [batch_range.start for batch_range in batch_ranges if batch_range is not None]
        if len(starts) < len(batch_ranges):
            return None
        return [*map(history.batch, range(min(starts, default=history.end), history.end))]

    def _keys_of_update(self) -> tuple[list[Stream], bool]:
        """Return the streams of effects that bring the copied keys up to date, and whether they replace the whole
        copy."""
        batches = self._take_batches(self._taps.values())  # None if the history has dropped changes
        if batches is None or self._needs_all_keys:
            return self._start_over()
        if batches or self._new_prefixes:
            self._copy_changed_at = self._machine.revision
        return [self._changes_of_copy(batches), *self._keys_of_new_prefixes()], False

    def _start_over(self) -> tuple[list[Stream], bool]:
        """Like `_keys_of_update`, but treat everything that the process follows as unsent. The copy is replaced, unless
        the process has reconnected and can be sent only what it has missed."""
        self._needs_all_keys = False
        self._copy_changed_at = self._machine.revision
        self._new_prefixes = [*self._prefixes]
        self._changed_keys = dict.fromkeys(self._pins.values())
        self._changed_leases |= self._leases
        self._changed_requests |= dict.fromkeys(self._requests)
        missed_changes = self._missed_changes()
        if missed_changes is None:
            return self._keys_of_new_prefixes(), True
        return [missed_changes, *self._keys_of_new_prefixes()], False

    def _keys_of_new_prefixes(self) -> list[Stream]:
        """Return the streams with all keys under the prefixes that the process has no copy of. Collecting the keys may
        take several steps, so the first stream only waits for that."""
        if not self._new_prefixes:
            return []
        prefixes = outermost(self._new_prefixes)
        self._new_prefixes = []
        ranges = None if "" in prefixes else [*map(KeyRange, prefixes)]
        gathering = gather(self._machine, ranges, self._gatherings)
        return [gathering.wait(), self._rows(gathering.take())]

    def _missed_changes(self) -> Stream | None:
        """Return the changes that a reconnected process has missed, or None if it needs all its keys again.

        This uses up the process's request to resume. If the process can resume, `_new_prefixes` is narrowed to the
        prefixes that it has no copy of yet.
        """
        resume = self._resume
        self._resume = None
        history = self._node.history
        machine = self._machine
        # The history must have all changes since the process's revision, and its old prefixes must still be copied.
        if resume is None or not history.oldest <= resume.revision <= machine.revision:
            return None
        resumed_prefixes = {*resume.prefixes}
        kept_prefixes = tuple(prefix for prefix in self._prefixes if pack_text(prefix) in resumed_prefixes)
        if not kept_prefixes or len(kept_prefixes) != len(resumed_prefixes):
            return None
        # Deadlines are not in the history, so list the keys whose deadline may have changed. Either list is None if it
        # can't be made.
        retimed = self._node.deadline_history.since(resume.index)
        if retimed is None:
            return None
        leased = _leased_keys(machine)
        if leased is None:
            return None
        self._new_prefixes = [prefix for prefix in self._prefixes if pack_text(prefix) not in resumed_prefixes]

        # A key can get a new deadline without being written. The process already has the values of such keys.
        items = (
            machine.items.get(key) for key in with_keep_alive([*retimed, *leased]) if fx.is_under(key, kept_prefixes)
        )
        unchanged_items = [item for item in items if item is not None and item.revision <= resume.revision]
        deadlines = map(_without_value, self._rows(unchanged_items))

        first_missed = history.find(resume.revision)
        batches = [history.batch(number) for number in range(first_missed, history.end)]
        return chain(self._changes_of_copy(batches, resume.revision), deadlines)

    def _changes_of_copy(self, batches: list[Sequence[KeyChange]], after: int = 0) -> Stream:
        """Yield the changes to copied keys in these batches that are newer than the revision `after`."""
        if not batches:
            return
        prefixes = self._prefixes
        pins = {*self._pins.values()}
        for change in search_changes(batches, lambda key: key in pins or fx.is_under(key, prefixes)):
            if change is None:
                yield None
            elif change.revision <= after:
                continue
            elif change.value is None:
                yield fx.Removed(change.key)
            else:
                yield from self._rows([Item(change.key, change.value, change.revision, change.position)])

    def _rows(self, items: Iterable[Item]) -> Stream:
        """Yield a row for each item, preceded by the state of its lease if the process doesn't follow that yet.

        Rows are made lazily. If a key was written again in the meantime, its row has the deadline of that later write,
        whose value comes with the next update.
        """
        for item in items:
            coordination = self._machine.coordination
            expiry = coordination.leases.expiring.get(item.position)
            if expiry is None:
                yield fx.Row(item.key, item.value, item.revision, item.position)
                continue
            deadline = coordination.clock.keys.get(item.position)
            lease_number = None
            if (lease := expiry.lease) is not None:
                lease_number = self._lease_of_row(lease)
                if lease not in self._leases:
                    yield self._lease_state(lease)
            wall_ms = expiry.wall_ms
            own_deadline = None if lease_number is None else deadline
            fields = item.key, item.value, item.revision, item.position, deadline, lease_number
            yield fx.Row(*fields, wall_ms=wall_ms, own_deadline=own_deadline)

    def _events(self, watches: dict[int, bool]) -> list[Stream]:
        """Return the streams with the news for these watches. `watches` maps a watch's number to whether it is new."""
        history = self._node.history
        streams: list[Stream] = []
        batches: _Batches = {}  # shared by the streams, and filled below
        first_batch = history.end
        for number, is_new in watches.items():
            tap = self._watches[number]
            after = tap.revision  # `take` advances it
            batch_numbers = tap.take()
            if batch_numbers is None:  # the history has dropped changes that the watch needs
                streams.append(iter([fx.Watching(number, oldest=history.oldest)]))
                continue
            if is_new:
                streams.append(iter([fx.Watching(number, oldest=None)]))  # confirms the watch
            if batch_numbers:
                first_batch = min(first_batch, batch_numbers.start)
                streams.append(self._events_of_watch(number, tap.interest, after, batch_numbers, batches))
        # The streams run later, when the history may have dropped these batches.
        for at in range(first_batch, history.end):
            batches[at] = history.batch(at), history.index_of(at)
        return streams

    def _events_of_watch(
        self, number: int, interest: Interest, after: int, batch_numbers: range, batches: _Batches
    ) -> Stream:
        """Yield one watch's events after the revision `after`, and None wherever the work may pause."""
        new_batches = [batches[at] for at in batch_numbers]
        for _, key_index in new_batches:
            while key_index is not None and key_index.sort_next_block():  # sorts one block per step
                yield None
        # In a batch that has an index, only the changes to which the index points are searched.
        candidates = (
            batch if key_index is None else map(batch.__getitem__, key_index.offsets(interest))
            for batch, key_index in new_batches
        )
        for change in search_changes(candidates, self._readable(interest.covers)):
            if change is None:
                yield None
            elif change.revision > after:
                yield _event(change, number)

    def _lease_states(self) -> list[fx.LeaseState]:
        leases = self._changed_leases
        self._changed_leases = set()
        return [*map(self._lease_state, sorted(leases))]

    def _lease_state(self, lease: int) -> fx.LeaseState:
        """Describe a lease, and follow it for as long as it exists."""
        deadline = self._machine.coordination.clock.leases.get(lease)
        if deadline is None:
            self._leases.discard(lease)
            _discard(self._feeds.of_lease, lease, self)
        else:
            self._leases.add(lease)
            _add(self._feeds.of_lease, lease, self)
        return fx.LeaseState(lease, deadline)

    def _standings(self) -> Iterator[fx.Standing]:
        """Yield the state of each changed request for a lock or job, and follow it for as long as it is granted or
        waiting."""
        requests = self._changed_requests
        self._changed_requests = {}
        for request in requests:
            standing = self._standing(request, self._requests[request])
            if standing.token is None and not standing.waits:  # it has ended
                del self._requests[request]
                _discard(self._feeds.of_request, request, self)
            else:
                _add(self._feeds.of_request, request, self)
            yield standing

    def _progress(self, is_whole: bool) -> fx.Progress:
        """Return the effect that ends an update. It has the dict's settings only if they have changed. `is_whole` says
        that the update replaces the process's copy."""
        machine = self._machine
        feeds = self._feeds
        coordination = machine.coordination
        locks = coordination.locks
        settings = [*map(machine.system_rows.encoded.get, SETTINGS)]
        rows = None
        if settings != self._settings:
            self._settings = settings
            rows = {name: data for name, data in zip(SETTINGS, settings, strict=True) if data is not None}
        return fx.Progress(
            index=machine.applied_index,
            revision=machine.revision,
            clock=coordination.clock.now,
            counts=(
                len(machine.items),
                len(coordination.leases.open),
                locks.holders,
                locks.waiters,
                coordination.expired,
                size_of(machine),
            ),
            destroyed=feeds.destroyed,
            transact_locks=feeds.transact_locks,
            is_whole=is_whole,
            system_rows=rows,
        )

    # -- what differs for a process with a token (see `token_feed`) ---------------------------------------------------

    def _new_queries(self) -> PendingQueries:
        return PendingQueries(self._node, self._feeds.workers, self._gatherings, self._wake)

    def _has_room(self) -> bool:
        """Whether more may be queued for the process."""
        return not self._connection.full

    def _readable(self, wanted: Callable[[Hashable], bool]) -> Callable[[Hashable], bool]:
        """Limit a test of keys to those that the process may read."""
        return wanted

    def _lease_of_row(self, lease: int) -> int:
        """Return the number under which the process knows the lease of a copied key."""
        return lease

    def _standing(self, request: int, lock_name: str | None) -> fx.Standing:
        return standing_in(self._machine, request, lock_name)


def subscribed_numbers(subscription: msg.Subscribe) -> list[int]:
    """Return the numbers of the pins and watches in a subscription."""
    return [number for number, _ in subscription.pins] + [watch.number for watch in subscription.watches]


def _without_value(effect: fx.Effect | None) -> fx.Effect | None:
    return replace(effect, value=b"") if isinstance(effect, fx.Row) else effect


def _leased_keys(machine: StateMachine) -> list[Hashable] | None:
    """Return all keys that have a lease, or None if there are too many to list in one step."""
    leases = machine.coordination.leases
    keys = list[Hashable]()
    for lease in with_keep_alive(leases.open):
        keys += leases.keys_of(lease, LEASED_MAX)
        if len(keys) >= LEASED_MAX:
            return None
    return keys


def _event(change: KeyChange, watch: int) -> fx.WatchEvent:
    return fx.WatchEvent(
        change.position, change.key, change.value, change.revision, change.previous, change.kind,
        change.previous_revision, watch,
    )  # fmt: skip


def _add[Named](index: dict[Named, dict[EffectFeed, None]], name: Named, feed: EffectFeed) -> None:
    index.setdefault(name, {})[feed] = None


def _discard[Named](index: dict[Named, dict[EffectFeed, None]], name: Named, feed: EffectFeed) -> None:
    if (feeds := index.get(name)) is not None:
        feeds.pop(feed, None)
        if not feeds:
            del index[name]
