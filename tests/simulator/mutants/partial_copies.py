"""Mutants of the rules for processes that copy only some keys."""

from msgspec.structs import replace

from replidict.client.partial_copy import PartialCopy, _outcome_of
from replidict.local_copy.locks import LockRequests, standing_in
from replidict.messages import effects as fx
from replidict.messages.effects import Watching
from replidict.node.deadline_history import DeadlineHistory
from replidict.node.serving import effect_feed, pending_queries
from replidict.node.serving.copy_feed import CopyFeed
from replidict.node.serving.effect_feed import EffectFeed
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import partial_copies as scenarios

# -- linearizable reads -----------------------------------------------------------------------------------------------


@mutant("remote_reads 1", 40, connected=True)
def queries_wait_for_the_read_index() -> Replacements:
    """A node answers a linearizable query from its own copy, however old that is."""
    yield pending_queries, "is_current", lambda node: True


# -- writes -----------------------------------------------------------------------------------------------------------


@mutant("effect_feed 5", 40, connected=True)
def resend_in_the_same_session() -> Replacements:
    """After reconnecting, a process sends its unanswered writes in a new session, and they are applied twice."""

    def on_disconnected(self):
        original(self)
        self.proposals.on_session_ended()

    original = PartialCopy.on_disconnected
    yield PartialCopy, "on_disconnected", on_disconnected


@mutant("partial_copy 4", scenario=scenarios.a_session_is_dropped_during_a_failover)
def doubt_writes_before_their_outcomes() -> Replacements:
    """A process learns from its first update that its session was dropped, and sends an applied write again."""

    def apply_update(self, update, progress):
        for each in update:
            if isinstance(each, fx.BatchOutcome):
                self.proposals.on_outcome(_outcome_of(each))
        original(self, update, progress)

    original = PartialCopy._apply_update
    yield PartialCopy, "_apply_update", apply_update


# -- locks ------------------------------------------------------------------------------------------------------------


@mutant("locks 1", 40, connected=True)
def report_only_ones_own_token() -> Replacements:
    """A node tells a waiting process of the holder's token, and both believe that they hold the lock."""

    def of_the_holder(machine, request, lock_name):
        standing = standing_in(machine, request, lock_name)
        lock = machine.coordination.locks.by_name.get(lock_name)
        return replace(standing, token=next(iter(lock.holders.values())).token) if standing.waits else standing

    yield effect_feed, "standing_in", of_the_holder


@mutant("partial_copy 4", scenario=scenarios.a_lock_is_broken_during_a_failover)
def reread_locks_after_reconnecting() -> Replacements:
    """A process keeps believing in a lock that went to another one while it had no node."""
    yield LockRequests, "open", []


# -- watches ----------------------------------------------------------------------------------------------------------


@mutant("remote_watches 2", 40, connected=True)
def watches_continue_where_they_were() -> Replacements:
    """A watch misses the changes that were made while its process had no node."""

    def subscribe(self, wanted):
        now = self._node.machine.revision
        original(self, replace(wanted, watches=[replace(each, after=now) for each in wanted.watches]))

    original = EffectFeed.subscribe
    yield EffectFeed, "subscribe", subscribe


@mutant("remote_watches 2", 40, connected=True)
def watches_are_lost_only_with_the_history() -> Replacements:
    """After a failover, a watch that is behind gets `HistoryLost`, although the new node has its changes."""
    original = EffectFeed._events

    def events(self: EffectFeed, watches: dict[int, bool]) -> object:
        newest = self._node.history.newest
        lost = [number for number, is_new in watches.items() if is_new and self._watches[number].revision < newest]
        others = {number: is_new for number, is_new in watches.items() if number not in lost}
        return [iter([Watching(number, newest) for number in lost]), *original(self, others)]

    yield EffectFeed, "_events", events


@mutant("partial_copy 3", scenario=scenarios.a_watch_is_opened_during_a_failover)
def new_watches_wait_for_a_node() -> Replacements:
    """A watch that is opened before the new node has accepted its process never gets a change."""
    yield PartialCopy, "_must_subscribe", property(lambda self: self.has_state and bool(self._watches.new))


# -- the order between copied and uncopied keys -----------------------------------------------------------------------


@mutant("partial_copy 2", 40, connected=True)
def keys_before_answers() -> Replacements:
    """A caller gets an answer that is newer than the copied keys."""

    def apply_update(self, update, progress):
        for each in update:
            if isinstance(each, fx.Answer):
                self.reads.on_answer(each)
        original(self, update, progress)

    original = PartialCopy._apply_update
    yield PartialCopy, "_apply_update", apply_update


@mutant("effect_feed 2", 40, connected=True)
def updates_have_all_copied_changes() -> Replacements:
    """An update leaves out the removal of a copied key, which the process still shows after seeing later changes."""

    def changes_of_copy(self, *arguments):
        return (each for each in original(self, *arguments) if not isinstance(each, fx.Removed))

    original = EffectFeed._changes_of_copy
    yield EffectFeed, "_changes_of_copy", changes_of_copy


@mutant("effect_feed 2", 40, connected=True)
def lone_answers_advance_the_revision() -> Replacements:
    """On the short path, a caller gets an answer that is newer than the revision of its process."""

    def apply_replies(self, replies, progress):
        original(self, replies, replace(progress, index=self.machine.applied_index))

    original = PartialCopy._apply_replies
    yield PartialCopy, "_apply_replies", apply_replies


@mutant("remote_copy 2", 40, connected=True)
def no_updates_from_a_node_that_is_behind() -> Replacements:
    """After a failover, a process goes back in time."""

    def apply_update(self, update, progress):
        self.machine.applied_index = min(self.machine.applied_index, progress.index)
        original(self, update, progress)

    def can_feed(self, process):
        return self._node.is_readable if isinstance(process.feed, EffectFeed) else original_can_feed(self, process)

    original = PartialCopy._apply_update
    original_can_feed = CopyFeed._can_feed
    yield PartialCopy, "_apply_update", apply_update
    yield CopyFeed, "_can_feed", can_feed


# -- deadlines and pins -----------------------------------------------------------------------------------------------


@mutant("effect_feed 1", 40, connected=True)
def new_deadlines_are_reported() -> Replacements:
    """A copied key keeps its old deadline after `expire`."""
    yield EffectFeed, "on_retimed", lambda self, key: None


@mutant("partial_copy 4", 40, connected=True)
def pins_are_repeated_after_reconnecting() -> Replacements:
    """After a failover, a registration no longer sees its key."""
    original = PartialCopy.subscription
    yield PartialCopy, "subscription", lambda self: replace(original(self), pins=[])


# -- resuming ---------------------------------------------------------------------------------------------------------


@mutant("effect_feed 6", 40, connected=True)
def resumed_copies_get_new_deadlines() -> Replacements:
    """A key keeps its old deadline if `expire` was called while its process had no node."""
    yield DeadlineHistory, "since", lambda self, index: []


@mutant("effect_feed 6", 40, connected=True)
def resumed_copies_follow_their_leases() -> Replacements:
    """After reconnecting, a process no longer knows when the leases of its copied keys end."""
    yield effect_feed, "_leased_keys", lambda machine: []
