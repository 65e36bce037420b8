"""Mutants of the rules for second processes of a member, and for slow lines."""

from replidict.local_copy import proposals
from replidict.messages.peer_messages import ConfirmLeader
from replidict.raft.duplicates import Duplicates
from replidict.raft.engine import Engine
from replidict.raft.follower import Follower
from replidict.raft.outbox import Outbox
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import connections as scenarios


@mutant("duplicates 1", scenario=scenarios.clones_are_refused_and_stop)
def one_process_for_each_member() -> Replacements:
    """The connection of a clone replaces that of the original."""
    yield Duplicates, "refusal", lambda self, peer, process: None


@mutant("duplicates 1", scenario=scenarios.a_clone_reaches_only_who_lost_the_original)
def believe_the_links_of_peers() -> Replacements:
    """A member that has lost the original accepts the clone, and the two are a second majority."""

    def links_to(self, peer, node_id):
        return {each: link for each, link in original(self, peer, node_id).items() if each == self._state.address}

    original = Duplicates._links_to
    yield Duplicates, "_links_to", links_to


@mutant("duplicates 2", scenario=scenarios.a_restart_after_a_power_cut_is_no_clone)
def only_an_answer_proves_a_duplicate() -> Replacements:
    """A node that restarts after a power cut is stopped, because its old connection still looks open."""
    yield Duplicates, "_has_lost", lambda self, process, links: any(each.process != process for each in links.values())


@mutant("duplicates 3", scenario=scenarios.clones_are_refused_and_stop)
def a_duplicate_stops() -> Replacements:
    """A clone keeps running, and gets in as soon as the original is restarted."""
    yield Duplicates, "stop", lambda self, witness, why: None


@mutant("duplicates 4", scenario=scenarios.a_clone_was_let_in_during_a_partition)
def only_the_loser_stops() -> Replacements:
    """After a partition, each side stops the process that the other side has accepted."""

    def has_lost(self, process, links):
        return any(link.process != process and process.process_id in link.outlived for link in links.values())

    yield Duplicates, "_has_lost", has_lost


@mutant("slow lines", scenario=scenarios.a_large_value_leaves_the_leader_slowly)
def bytes_from_the_leader_count() -> Replacements:
    """Followers start an election while a large entry is arriving."""

    def only_answer(self, peer):
        self._elections.on_leader_message = lambda: None
        original(self, peer)
        del self._elections.on_leader_message

    original = Follower.on_partial_message
    yield Follower, "on_partial_message", only_answer


@mutant("slow lines", scenario=scenarios.a_large_value_leaves_the_leader_slowly)
def answer_while_receiving() -> Replacements:
    """The leader steps down while its followers are busy receiving a large entry."""
    yield Follower, "on_partial_message", lambda self, peer: self._elections.on_leader_message()


@mutant("slow lines", scenario=scenarios.a_large_value_reaches_the_leader_slowly)
def bytes_from_a_follower_count() -> Replacements:
    """The leader steps down while a follower's large write is arriving."""

    def unless_leading(self, address):
        if not self.state.is_leader:
            original(self, address)

    original = Engine.on_partial_message
    yield Engine, "on_partial_message", unless_leading


@mutant("slow lines", scenario=scenarios.a_follower_returns_to_a_large_value)
def the_leader_introduces_itself() -> Replacements:
    """A follower doesn't answer while its first, large entry is arriving, because it doesn't know who leads."""

    def send(self, peer, message):
        return (isinstance(message, ConfirmLeader) and not message.round) or original(self, peer, message)

    original = Outbox.send
    yield Outbox, "send", send


@mutant("slow lines", scenario=scenarios.a_slow_write_is_sent_once)
def give_a_large_batch_time() -> Replacements:
    """A large write is sent again while it is still on its way."""
    yield proposals, "SLOWEST_LINE", float("inf")
