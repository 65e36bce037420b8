"""The watches of a partial copy. Each has a history of its own, which the node fills from its history.

Rules:

1. Once the node has confirmed a watch, every update has all its changes. So the watch has reached the revision of the
   connection's last update, without a message of its own.
2. After reconnecting, a watch continues after the revision that it had reached.
3. A watch keeps no changes that its reader has passed. The limits of its history don't count the changes with which it
   catches up, because the node's history may be longer.
"""

from collections import deque
from collections.abc import Callable, Iterable
from itertools import groupby
from operator import attrgetter
from typing import NoReturn, override

from replidict.client.unsent import keep_only
from replidict.errors import HistoryLost
from replidict.fsm.state_machine import StateMachine
from replidict.local_copy.watch_history import BATCH_BYTES, CHANGE_BYTES, Cursor, History, Interest, lost_history
from replidict.messages import copy_messages as msg
from replidict.messages.effects import WatchEvent, Watching
from replidict.messages.queries import pack_text
from replidict.options import Options


class _Reached:
    """A revision. The confirmed watches of a connection share one, so that an update advances all of them at once."""

    def __init__(self, revision: int) -> None:
        self.revision = revision


class _WatchHistory(History):
    """The changes that the node has sent for one watch."""

    cursor: Cursor
    wanted: int | None
    """See `Watched.wanted`. 0 once a node has confirmed the watch."""
    is_described = False
    """Whether the watch was sent to the node on this connection."""

    def __init__(self, machine: StateMachine, options: Options, after: int) -> None:
        self.reached = _Reached(after)
        super().__init__(machine, options.history_entries, options.history_bytes)
        self.oldest = after
        self.after = after
        self._options = options
        self._lost_on_node = -1, 0  # `oldest` after the node last lacked changes, and where its own history began

    @property
    @override
    def announced(self) -> int:
        return max(self.reached.revision, self.after)

    @announced.setter
    def announced(self, revision: int) -> None:
        """Only `reached` moves the watch on."""

    newest = announced

    def add(self, events: tuple[WatchEvent, ...], is_catching_up: bool) -> None:
        """Keep the changes of an update, and drop those that the reader has passed. If the watch is catching up, raise
        the limits to fit these changes, because the node's history may be longer than this one."""
        reader_revision = self.cursor.revision  # above `announced` if it is from another cluster: drop nothing then
        while self._first < self.end and self.batch(self._first)[-1].revision <= reader_revision <= self.announced:
            self._drop_first()
        if is_catching_up:
            size = sum(BATCH_BYTES + CHANGE_BYTES + len(event.key) + len(event.previous or b"") for event in events)
            self._most_entries = max(self._most_entries, self._options.history_entries + len(events))
            self.most_bytes = max(self.most_bytes, self._options.history_bytes + size)
        self.keep(events)

    def skip_to(self, revision: int, oldest: int) -> None:
        """Drop everything, because the node's history begins after `oldest`. It sends the changes after `revision`."""
        self._lost_on_node = revision, oldest
        self._drop_all(revision)
        self._announce_loss()

    @override
    def lost(self, revision: int) -> HistoryLost:
        skipped_to, oldest_on_node = self._lost_on_node
        was_lost_on_node = skipped_to == self.oldest  # otherwise this history has dropped changes itself since then
        return lost_history(revision, oldest_on_node if was_lost_on_node else self.oldest, self._machine.revision)


class RemoteWatches:
    """All watches of a partial copy. Any thread may use `open` and `count`."""

    def __init__(self, machine: StateMachine, options: Options, next_number: Callable[[], int]) -> None:
        self._machine = machine
        self._options = options
        self._next_number = next_number
        self._histories: dict[int, _WatchHistory] = {}
        self.new: deque[int] = deque()
        """The numbers of the watches that the node doesn't know yet."""
        self._reached = _Reached(0)
        self._changed: list[_WatchHistory] = []

    def open(self, interest: Interest, wake: Callable[[], object], after: int | None) -> Cursor:
        """Open a watch for the changes after a revision, or from now on."""
        now = self._machine.shown_revision
        # If `after` turns out to be from another cluster, the cursor goes back to a snapshot.
        history = _WatchHistory(self._machine, self._options, now if after is None else min(after, now))
        number = self._next_number()
        history.wanted = after
        history.cursor = Cursor(history, interest, wake, now if after is None else after)
        self._histories[number] = history
        self.new.append(number)
        return history.cursor

    @property
    def count(self) -> int:
        """The number of open watches."""
        return sum(not cursor.closed for each in list(self._histories.values()) for cursor in list(each.waiters.opened))

    def take_new(self) -> list[msg.Watched]:
        """Describe the new watches for the node."""
        return self._describe([self.new.popleft() for _ in range(len(self.new))])

    def take_all(self) -> list[msg.Watched]:
        """Describe all watches for a new node. Each continues after the revision that it had reached."""
        known = list(self._histories)
        new = [self.new.popleft() for _ in range(len(self.new))]
        return self._describe(dict.fromkeys([*known, *new]))

    def _describe(self, numbers: Iterable[int]) -> list[msg.Watched]:
        """Describe these watches for the node, except those that are gone or that it already knows."""
        descriptions = []
        for number in numbers:
            if (history := self._histories.get(number)) is not None and not history.is_described:
                history.is_described = True
                interest = history.cursor.interest
                prefix = None if interest.prefix is None else pack_text(interest.prefix)
                descriptions.append(msg.Watched(number, interest.encoded, prefix, history.announced, history.wanted))
        return descriptions

    def take_closed(self) -> list[int]:
        """Forget the watches that were closed, and return the numbers of those that the node knows."""
        closed = {number: history for number, history in list(self._histories.items()) if history.cursor.closed}
        for number, history in closed.items():
            del self._histories[number]
            del history.cursor  # the cursor refers to its history, so both links back to it would be reference cycles
            history.waiters.settle()
        keep_only(self.new, lambda number: number in self._histories)
        return [number for number, history in closed.items() if history.is_described]

    def on_update(self, confirmed: list[Watching], events: list[WatchEvent], revision: int) -> None:
        """Apply an update: add its events to their watches, and advance all confirmed watches to `revision`. The events
        come first, so that no cursor skips them. `confirmed` lists the watches that the node has just begun to
        serve."""
        for number, watch_events in groupby(events, attrgetter("watch")):
            if (history := self._histories.get(number)) is not None:
                # A watch that doesn't share `_reached` yet is not confirmed, so these are the changes that it has
                # missed.
                history.add(tuple(watch_events), is_catching_up=history.reached is not self._reached)
                self._changed.append(history)
        for confirmation in confirmed:
            if (history := self._histories.get(confirmation.watch)) is not None and confirmation.oldest is not None:
                history.skip_to(revision, confirmation.oldest)  # the node no longer has the changes that it needs
                self._changed.append(history)
        self._reached.revision = revision
        for confirmation in confirmed:
            if (history := self._histories.get(confirmation.watch)) is not None:
                history.reached = self._reached  # shared, so that later updates advance this watch, too
                history.wanted = 0  # marks the watch as confirmed by a node

    def on_disconnected(self) -> None:
        """Keep all watches at the revision that they have reached."""
        self._reached = _Reached(0)
        for history in list(self._histories.values()):
            history.is_described = False

    def abandon(self) -> None:
        """Mark all watches as closed, in a forked child."""
        for history in list(self._histories.values()):
            history.cursor.closed = True

    def wake(self) -> None:
        """Wake the readers for which there are new changes."""
        while self._changed:
            self._changed.pop().wake()

    def drop_changes(self, fail: Callable[[], NoReturn]) -> None:
        """Call `History.drop_changes` for each watch, because the dict is closed."""
        for history in list(self._histories.values()):
            history.drop_changes(fail)

    def wake_all(self) -> None:
        """Wake all readers, because no further change will arrive."""
        for history in list(self._histories.values()):
            history.waiters.wake_all()
