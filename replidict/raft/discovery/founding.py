"""How an empty node with `discover=` becomes a member: it joins the cluster that it finds, or founds one with others.

This module has no clock, socket or thread. `Newcomer.round` is a generator that yields what to ask, and its caller
sends it the answers. The danger is two clusters, so when in doubt, a node waits.

Rules:

1. A founding needs `voter_count` nodes that may vote, counted by id. It also needs an answer from every address that
   any of the nodes knows, saying that there is no cluster. A failed lookup or connection is not an answer.
2. Every node that has answered must first promise, and its promise is on disk before it is sent. A node refuses other
   foundings until the proposer has withdrawn this one. So two foundings that share a node can't both succeed.
3. A proposal succeeds when its proposer becomes a member. If the proposer gives up or restarts before that, the
   proposal is withdrawn. Proposals are numbered, so a late answer can't withdraw a newer one.
4. The other founders become members when they find that the cluster exists. Founders are named by node id, so a node
   that has lost its disk is not taken for the founder that had its address.
5. A proposer that has lost its disk can't withdraw. Its founding may be superseded if all its founders' addresses
   answer, and the founders that are gone are not a majority. The other founders then never enter it, so it can never
   elect a leader.
6. A node records that it is joining before it asks to join. From then on, no founding that includes it can succeed.
7. A node that finds two clusters joins neither.
8. The founders are placed like any voters (see `votes`), but the proposer must be one of them. So a node that
   would make the placement worse waits for some rounds before it proposes. It can't wait for ever, because the better
   nodes may not know of enough others.

Promises are requested in the order of the node ids. So of several simultaneous proposals, one gets them all.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from replidict.autopilot_state import AutopilotState
from replidict.protocol.discovery_messages import ADDRESSES_MAX, Founding, NodeReport, Promises
from replidict.raft.discovery.votes import Place, choose_voters, weakness
from replidict.storage.directory import InitialState
from replidict.storage.schema import Identity, Members

SILENT_ROUNDS = 5
"""For how many rounds a member that has stopped answering still counts as a second cluster (rule 7)."""

DEFERRED_ROUNDS = 10
"""For how many rounds a node leaves the founding to better placed nodes (rule 8)."""

NAMED_MAX = 5
"""How many addresses a message lists."""

Answers = Mapping[str, NodeReport | str]
"""For each address, the report of the node there, or the reason why there is none."""


class Ask(NamedTuple):
    """Ask these addresses for their reports and, with `founding`, for a promise. The result is `Answers`."""

    addresses: list[str]
    founding: Founding | None = None


class Join(NamedTuple):
    """Ask the member at `address` to admit this node, if it still belongs to this cluster. The result is an
    `InitialState`, or the reason why the node was not admitted."""

    address: str
    cluster_id: str


Round = Generator[Ask | Join, Any, None]
"""One attempt to become a member. It yields each request, and is sent the result."""


class Newcomer:
    """A node that is not a member yet. Only the node's thread may call the methods."""

    def __init__(
        self,
        identity: Identity,
        promises: Promises,
        *,
        voter: bool,
        voter_count: int,
        save: Callable[[Promises], None],
        enter: Callable[[InitialState], None],
        new_cluster_id: Callable[[], str],
        place: Place = Place(),  # noqa: B008 -- frozen
    ) -> None:
        """`save` stores the promises, and `enter` makes the node a member. Both return once that is on disk."""
        self._address = identity.address
        self._node_id = identity.node_id
        self._promises = promises
        self._voter = voter
        self._voter_count = voter_count
        self._save = save
        self._enter = enter
        self._new_cluster_id = new_cluster_id
        self._place = place
        self._listed: list[str] = []
        self._lookup_error = "it has not returned yet"
        self._proposing = False
        self._clusters: dict[str, str] = {}  # the cluster that was last found at each address
        self._found_in: dict[str, int] = {}  # the round in which each address last answered
        self._rounds = 0
        self._joins = 0  # how often this node has asked to join
        self._deferred = 0  # in how many rounds it has left the founding to others (rule 8)
        self.waiting_for = "the first answers from the addresses of discover="
        """What the node is waiting for, as the end of a sentence."""
        self.in_conflict: list[str] = []
        """If the node has found more than one cluster, the addresses of their members."""

    # -- answering ----------------------------------------------------------------------------------------------------

    def report(self) -> NodeReport:
        """Return this node's report."""
        promises = self._promises
        known = set(self._listed)
        for founding in promises.given:
            known.update(founding.founders)
        withdrawn = promises.proposed  # all of this node's proposals, except for one that is in progress (rule 3)
        if self._proposing:
            withdrawn -= 1
        return NodeReport(
            node_id=self._node_id,
            address=self._address,
            cluster_id="",
            known=sorted(known),
            lookup_error=self._lookup_error,
            voter=self._voter,
            voter_count=self._voter_count,
            promises=promises,
            withdrawn=withdrawn,
            zone=self._place.zone,
            leader_priority=self._place.priority,
        )

    def answer(self, founding: Founding | None) -> NodeReport:
        """Promise to a founding if the rules allow it. Returns this node's report, which lists its promises."""
        if founding is not None and founding not in self._promises.given:
            self._release({founding.proposer: founding.number - 1})  # a proposal withdraws the earlier ones
            if may_promise(self.report(), founding):
                self._store(given=[*self._promises.given, founding])
        return self.report()

    def _store(self, **changes: Any) -> None:
        """Change these fields of the promises, on disk first."""
        promises = replace(self._promises, **changes)
        if promises != self._promises:
            self._save(promises)
            self._promises = promises

    def _release(self, withdrawn: Mapping[str, int]) -> None:
        """Drop the promises to withdrawn foundings. `withdrawn` maps node ids to `NodeReport.withdrawn`."""
        self._store(given=outstanding(self._promises.given, withdrawn))

    # -- asking -------------------------------------------------------------------------------------------------------

    def round(self, listed: list[str], lookup_error: str, objection: Callable[[], str | None] = lambda: None) -> Round:
        """Make one attempt to become a member. `listed` is what `discover=` stands for at the moment, and
        `lookup_error` says why that may be incomplete. `objection` returns what else a founding has to wait for, or
        None. A round must end before the next one begins."""
        self._listed = listed
        self._lookup_error = lookup_error
        answers = yield from self._survey()
        reports = _reports_in(answers)
        withdrawn = {report.node_id: report.withdrawn for report in reports if not report.cluster_id}
        self._release(withdrawn)
        self._note_clusters(answers)
        cluster_ids = set(self._clusters.values())
        if len(cluster_ids) > 1:  # rule 7
            self.in_conflict = list(self._clusters)
            self.waiting_for = f"an operator, because {two_clusters(self._clusters)}. This node joins neither"
            return
        self.in_conflict = []
        if founding := self._founded(reports):
            self._enter(self._as_founder(founding))
        elif members := _members_in(answers):
            yield from self._join(members)
        elif obstacle := obstacle_to_founding(answers) or objection():
            self.waiting_for = obstacle
        else:
            nodes = {report.node_id: report for report in reports}
            yield from self._propose(list(answers), nodes, withdrawn)

    def _survey(self) -> Generator[Ask, Answers, dict[str, NodeReport | str]]:
        """Ask every address that this node knows, and every address that the nodes there know (rule 1)."""
        answers: dict[str, NodeReport | str] = {self._address: self.report()}
        while unasked := sorted(addresses_known_to(answers.values()) - answers.keys()):
            if len(answers) + len(unasked) > ADDRESSES_MAX:
                answers[unasked[0]] = f"not asked, because the nodes know more than {ADDRESSES_MAX} addresses"
                break
            new_answers = yield Ask(unasked)
            answers.update(new_answers)
        return answers

    def _note_clusters(self, answers: Answers) -> None:
        """Update which cluster is at which address. A silent member still counts for `SILENT_ROUNDS`: it may just be
        restarting, but an operator may also have stopped it for good."""
        self._rounds += 1
        for address, answer in answers.items():
            if isinstance(answer, NodeReport):
                self._clusters[address] = answer.cluster_id
                self._found_in[address] = self._rounds
        for address, found_in in list(self._found_in.items()):
            is_member = bool(self._clusters[address])
            is_recent = self._rounds - found_in <= SILENT_ROUNDS
            if address not in answers or not is_member or not is_recent:
                del self._clusters[address]
                del self._found_in[address]

    def _founded(self, reports: list[NodeReport]) -> Founding | None:
        """Return the founding that names this node as a founder and has succeeded, if there is one (rule 4)."""
        given = self._promises.given
        for position, founding in enumerate(given):
            later = given[position + 1 :]
            is_founder = self._node_id in founding.founders.values()
            if is_founder and any(proves_success(report, founding, later) for report in reports):
                return founding
        return None

    def _as_founder(self, founding: Founding) -> InitialState:
        """Return the state with which a founder of this cluster begins."""
        voters = sorted(founding.founders)
        voter_count = len(voters)
        autopilot = AutopilotState(voter_count, discovering=dict.fromkeys(voters, voter_count))
        members = Members(index=0, voters=voters, learners=[], node_ids=dict(founding.founders), autopilot=autopilot)
        return InitialState(founding.cluster_id, self._node_id, members)

    def _join(self, members: list[str]) -> Round:
        """Ask one member to admit this node. The members take turns, because one of them may be cut off."""
        member = members[self._joins % len(members)]
        self._store(joining=self._clusters[member])  # rule 6
        waiting_for = f"the cluster of {member} to admit this node"
        if self._joins == 0:  # later attempts keep showing why the last one failed
            self.waiting_for = waiting_for
        self._joins += 1
        admitted = yield Join(member, self._clusters[member])
        if isinstance(admitted, InitialState):
            self._enter(admitted)
        else:
            self.waiting_for = f"{waiting_for}: {admitted}"

    def _propose(self, addresses: list[str], nodes: dict[str, NodeReport], withdrawn: dict[str, int]) -> Round:
        """Try to found a cluster with these nodes, which are keyed by id."""
        if not self._voter:
            self.waiting_for = "the nodes that may vote to found the cluster"
            return
        places = {node_id: Place(node.zone, node.leader_priority) for node_id, node in nodes.items() if node.voter}
        count = wanted_voters(nodes.values())
        chosen = choose_voters([self._node_id], count, places)
        best = choose_voters([], count, places)
        is_badly_placed = weakness(chosen.values()) > weakness(best.values())
        if is_badly_placed and self._deferred < DEFERRED_ROUNDS:  # rule 8
            self._deferred += 1
            self.waiting_for = "a node with a better zone or leader_priority to found the cluster"
            return
        founders = {nodes[node_id].address: node_id for node_id in chosen}
        number = self._promises.proposed + 1
        founding = Founding(self._new_cluster_id(), self._node_id, number, addresses, sorted(nodes), founders)
        if obstacle := _earlier_founding(founding, nodes, withdrawn):
            self.waiting_for = obstacle
            return
        self._store(proposed=number)  # rule 3
        self._proposing = True
        try:
            yield from self._collect_promises(founding, nodes)
        finally:
            self._proposing = False

    def _collect_promises(self, founding: Founding, nodes: dict[str, NodeReport]) -> Round:
        """Ask one node after the other for its promise, and become a member if all of them give it (rule 2)."""
        for node_id in founding.nodes:
            address = nodes[node_id].address
            answer: NodeReport | str
            if node_id == self._node_id:
                answer = self.answer(founding)
            else:
                answers = yield Ask([address], founding)
                answer = answers[address]
            if not has_promised(answer, node_id, founding):
                self.waiting_for = f"{address} to agree to found the cluster"
                return
        self._enter(self._as_founder(founding))


def _reports_in(answers: Answers) -> list[NodeReport]:
    return [answer for answer in answers.values() if isinstance(answer, NodeReport)]


def _members_in(answers: Answers) -> list[str]:
    """Return the addresses at which a member of a cluster has answered."""
    return [address for address, answer in answers.items() if isinstance(answer, NodeReport) and answer.cluster_id]


def addresses_known_to(answers: Iterable[NodeReport | str]) -> set[str]:
    """Return the addresses that the nodes without a cluster know, including their own."""
    addresses = set()
    for answer in answers:
        if isinstance(answer, NodeReport) and not answer.cluster_id:
            addresses.add(answer.address)
            addresses.update(answer.known)
    return addresses


def wanted_voters(reports: Iterable[NodeReport]) -> int:
    """Return how many founders these nodes need. If they disagree, the highest number counts."""
    return max(report.voter_count for report in reports)


def obstacle_to_founding(answers: Answers) -> str | None:
    """Return what a founding has to wait for (rules 1 and 6), or None. No answer may be from a member."""
    reports = _reports_in(answers)
    silent = [f"{address} ({answer})" for address, answer in sorted(answers.items()) if isinstance(answer, str)]
    if silent:
        return f"an answer from {_listing(silent)}, without which no cluster is founded"
    for report in reports:
        if report.lookup_error:
            return f"discover= on {report.address}: {report.lookup_error}"
        if report.promises.joining:
            return (
                f"a member of the cluster that {report.address} has begun to join. If that cluster is gone for good, "
                f"stop {report.address} and empty its directory"
            )
        there = answers[report.address]
        if isinstance(there, NodeReport) and there.node_id != report.node_id:
            return f"an operator, because two nodes go by the address {report.address}: give each its own address="
    voters = {report.node_id: report.address for report in reports if report.voter}
    wanted = wanted_voters(reports)
    if len(voters) < wanted:
        found = _listing(sorted(voters.values())) or "none"
        return f"more nodes: voter_count={wanted} needs {wanted} that may vote, and discover= has found {found}"
    return None


def outstanding(given: list[Founding], withdrawn: Mapping[str, int]) -> list[Founding]:
    """Return the foundings that are not known to be withdrawn (rule 3)."""
    return [founding for founding in given if founding.number > withdrawn.get(founding.proposer, 0)]


def may_promise(report: NodeReport, founding: Founding) -> bool:
    """Whether the node with this report may promise to a founding (rules 1, 2 and 6). Its list of addresses may have
    changed since the proposer asked."""
    return (
        report.node_id in founding.nodes
        and founding.proposer in founding.founders.values()
        and not report.promises.joining
        and not report.lookup_error
        and set(report.known) <= set(founding.addresses)
        and all(supersedes(founding, other) for other in report.promises.given)
    )


def has_promised(answer: NodeReport | str, node_id: str, founding: Founding) -> bool:
    """Whether this answer is the promise of the node with this id."""
    return isinstance(answer, NodeReport) and answer.node_id == node_id and founding in answer.promises.given


def supersedes(new: Founding, old: Founding) -> bool:
    """Whether a node may promise to `new` although `old` was not withdrawn (rule 5). The addresses of the founders of
    `old` have answered, because they are in `NodeReport.known`."""
    gone = set(old.founders.values()) - set(new.nodes)
    majority_is_gone = 2 * len(gone) > len(old.founders)
    return old.proposer in gone and not majority_is_gone


def proves_success(report: NodeReport, founding: Founding, later: list[Founding]) -> bool:
    """Whether a report shows that `founding` has succeeded. If this node has also promised to `later` foundings, which
    would supersede it, the report must show that those can never succeed (rule 5)."""
    if report.cluster_id == founding.cluster_id:
        # The reporter has become a member, so no founding that needs its promise can succeed.
        return all(report.node_id in other.nodes for other in later)
    return report.promises.joining == founding.cluster_id and not later


def two_clusters(clusters: Mapping[str, str]) -> str:
    """Return the text for several clusters. `clusters` maps addresses to cluster ids."""
    descriptions = []
    for cluster_id in sorted(set(clusters.values())):
        addresses = sorted(address for address in clusters if clusters[address] == cluster_id)
        descriptions.append(f"{cluster_id} at {_listing(addresses)}")
    found = "; ".join(descriptions)
    return (
        f"discover= finds different clusters, which share no data: {found}. Decide which one to keep, export "
        "what you need from the other, then stop its nodes and empty their directories"
    )


def _earlier_founding(new: Founding, nodes: Mapping[str, NodeReport], withdrawn: Mapping[str, int]) -> str | None:
    """If one of the nodes is still bound by its promise to another founding, return what `new` has to wait for."""
    for report in nodes.values():
        for earlier in outstanding(report.promises.given, withdrawn):
            if not supersedes(new, earlier):
                return _unfinished(earlier, report, nodes)
    return None


def _unfinished(founding: Founding, promiser: NodeReport, nodes: Mapping[str, NodeReport]) -> str:
    """Return what to wait for, because `promiser` has promised to a founding that has not ended."""
    proposer = next(address for address, node_id in founding.founders.items() if node_id == founding.proposer)
    if founding.proposer in nodes:
        return f"{proposer} to finish founding the cluster"
    return (
        f"the node that began to found a cluster at {proposer}, where another node answers now. If its disk is lost "
        f"for good, stop {promiser.address} and empty its directory"
    )


def _listing(items: list[str]) -> str:
    """Join the first few items with commas, and say how many are left out."""
    text = ", ".join(items[:NAMED_MAX])
    if len(items) > NAMED_MAX:
        text += f" and {len(items) - NAMED_MAX} more"
    return text
