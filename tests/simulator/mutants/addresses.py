"""Mutants that take an address for a member. The rules are those of `raft.addresses`."""

from replidict.messages.peer_messages import RequestVote
from replidict.raft.addresses import Addresses
from replidict.raft.configurations import Configurations
from replidict.raft.elections import Elections
from replidict.raft.peer_admission import PeerAdmission
from replidict.raft.replication import Replication
from replidict.raft.state import QuorumRounds
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import addresses as scenarios


@mutant("addresses 3", scenario=scenarios.an_older_copy_is_refused)
def refuse_an_older_copy() -> Replacements:
    """An older copy of a directory becomes the member, without the entries that the member has acknowledged."""
    yield Addresses, "refusal", lambda self, node_id, address, last_index: None


def _counted_as(state, name: str) -> str:
    """Return the member that had a member's present address first."""
    address = state.address_of(name)
    return address if address in state.members.all else name


def votes_by_address() -> Replacements:
    """Whoever is at a voter's address is asked for that voter's vote."""

    def request_votes(self, *, pre, transfer=False):
        state = self._state
        original(self, pre=pre, transfer=transfer)
        for name, peer in state.peers.items():
            if name not in state.members.voters and _counted_as(state, name) in state.members.voters:
                self._outbox.send(
                    peer, RequestVote(state.term, state.log.last_index, state.log.last_term, pre, transfer)
                )

    def on_vote_reply(self, peer, message):
        self.see_term(message.term)
        if message.granted and (message.pre, message.asked) == self._ballot and not self._state.is_leader:
            self._votes.add(_counted_as(self._state, peer.address))
            self._count()

    original = Elections._request_votes
    yield Elections, "_request_votes", request_votes
    yield Elections, "on_vote_reply", on_vote_reply


def acknowledgements_by_address() -> Replacements:
    """Whoever is at a voter's address stores entries for that voter."""

    def advance_commit_index(self):
        state = self._state
        stored = {name: peer.progress.match_index for name, peer in state.peers.items()} | {
            state.address: state.log.durable_index
        }
        stored |= {_counted_as(state, name): index for name, index in stored.items()}
        indices = sorted((stored[name] for name in state.members.voters), reverse=True)
        index = indices[len(indices) // 2]
        if index > state.commit_index and state.log.term_at(index) == state.term:
            state.commit_index = index

    yield Replication, "advance_commit_index", advance_commit_index


@mutant("addresses 1", scenario=scenarios.a_standby_has_a_voters_address)
def confirmations_by_node_id() -> Replacements:
    """Whoever is at a voter's address confirms the leader for that voter, so a deposed leader answers reads."""

    def answer(self, peer, number):
        original(self, peer, number)
        counted = self._state.peers.get(_counted_as(self._state, peer.address), peer)
        counted.heard_at = peer.heard_at
        original(self, counted, number)

    original = QuorumRounds.answer
    yield QuorumRounds, "answer", answer


def connections_by_address() -> Replacements:
    """Whoever is at a member's address is that member."""

    def name_of(self, node_id, address):
        return address if address in self._state.peers else original(self, node_id, address)

    def identity_refusal(self, address, node_id):
        refuse(self, address, node_id)

    original = Addresses.name_of
    refuse = PeerAdmission.identity_refusal
    yield Addresses, "name_of", name_of
    yield PeerAdmission, "identity_refusal", identity_refusal


def a_name_is_kept() -> Replacements:
    """A forgotten node goes on as the member that has taken over its address."""
    original = Configurations.own_name
    yield Configurations, "own_name", lambda self, node_id: (original(self, node_id) or "").partition("#")[0] or None


BY_SEEDS = {
    each.__name__: each
    for each in (
        votes_by_address,
        acknowledgements_by_address,
        connections_by_address,
        a_name_is_kept,
    )
}
"""The mutants that the seeds of `tests.simulator.moves` must detect."""
