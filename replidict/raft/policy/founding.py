"""How an empty node with `peers=` or `discover=` becomes a member: it joins a cluster, or creates one with others.

A *founding* is one node's proposal to create a cluster, and the *founders* are the first voters that it names.

This module has no clock, socket or thread. `Newcomer.round` is a generator that yields what to ask, and its caller
sends it the answers. Two clusters must never be created, so a node waits when in doubt.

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
   It records the same if a member that it doesn't list says that the cluster has a member at the node's address. But it
   never joins a cluster that it doesn't list, because its address may have been reused for another dict.
7. A node that finds two clusters joins neither.
8. The founders are placed like any voters (see `votes`), but the proposer must be one of them. So a node that
   would make the placement worse waits for some rounds before it proposes. It can't wait for ever, because the better
   nodes may not know of enough others.
9. With `peers=`, the founders are exactly the listed nodes, and all of them must have the same list. Such a node asks
   to join only a cluster that has a member at its address. So after a mistake in the list, it can still be a founder.
10. A node promises only if it has reached every address that it knows, and nobody proposes until all nodes have.
    Otherwise a node that can't be called would become a member at a wrong address, and leave the others waiting with
    their promises. A copy of such a node would later vote as a founder, without that founder's log.
11. A node that joins a cluster has no vote at first. If the cluster has it as a voter although it was no founder, its
    directory is an old copy of that voter's, and it stays out.

Promises are requested in the order of the node ids. So of several simultaneous proposals, one gets them all.
"""

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from replidict.addresses import is_same
from replidict.fsm.autopilot_state import AutopilotState
from replidict.messages.discovery_messages import ADDRESSES_MAX, Founding, NodeReport, Promises
from replidict.raft.policy.votes import Place, choose_voters, weakness
from replidict.raft.reconfiguration import not_a_member
from replidict.storage.directory import InitialState
from replidict.storage.schema import Identity, Members

SILENT_ROUNDS = 5
"""For how many rounds a member that has stopped answering still counts as a second cluster (rule 7)."""

DEFERRED_ROUNDS = 10
"""For how many rounds a node leaves the founding to better placed nodes (rule 8)."""

NAMED_MAX = 5
"""How many addresses a message lists."""

type Answers = Mapping[str, NodeReport | str]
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


type Round = Generator[Ask | Join, Any]
"""One attempt to become a member. It yields each request, and is sent the result."""


class Newcomer:
    """A node that is not a member yet. It joins an existing cluster, or creates one with other new nodes.

    To create one, a node proposes a `Founding`, and needs a *promise* from every node that it has discovered. A promise
    binds a node until the proposer has *withdrawn* that proposal. Only the node's thread may call the methods.
    """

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
        peers: Sequence[str] = (),
    ) -> None:
        """`save` stores the promises, and `enter` makes the node a member. Both return once that is on disk. `peers`
        has the addresses of `peers=` and the node's own, and is empty with `discover=`."""
        self._peers = sorted(peers)
        self._address = identity.address
        self._node_id = identity.node_id
        self._promises = promises
        self._voter = voter
        self._voter_count = voter_count
        self._save = save
        self._enter = enter
        self._new_cluster_id = new_cluster_id
        self._place = place
        self._listed_addresses = self._peers
        self._lookup_error = "" if peers else "it has not returned yet"
        self._proposing = False
        self._reached = {identity.address}  # the addresses that have answered the last survey
        self._clusters: dict[str, str] = {}  # the cluster that was last found at each address
        self._last_answer_round: dict[str, int] = {}  # the round in which each address last answered
        self._rounds = 0
        self._join_attempts = 0  # how often this node has asked to join
        self._deferred_rounds = 0  # in how many rounds it has left the founding to others (rule 8)
        others = _listing([address for address in self._peers if address != self._address])
        self.waiting_for = f"the first answers from {others or 'the addresses of discover='}"
        """What the node is waiting for, as the end of a sentence."""
        self.may_agree: Callable[[], bool] = lambda: True
        """Returns False while this node must give no promise, because its archive may have data."""
        self.in_conflict: list[str] = []
        """If the node has found more than one cluster, the addresses of their members."""
        self.has_news = False
        """Whether the next round should begin at once. Any thread may read this."""

    # -- answering ----------------------------------------------------------------------------------------------------

    def report(self) -> NodeReport:
        """Return what this node tells other new nodes: who it is, which addresses it knows, and what it has promised
        and withdrawn."""
        promises = self._promises
        known_addresses = set(self._listed_addresses)
        for founding in promises.given:
            known_addresses.update(founding.founders)
        # Proposals are numbered from 1. This node has withdrawn all of its own, except for one that is in progress.
        last_withdrawn = promises.proposed
        if self._proposing:
            last_withdrawn -= 1
        return NodeReport(
            node_id=self._node_id,
            address=self._address,
            cluster_id="",  # it is not a member of any cluster
            known=sorted(known_addresses),
            lookup_error=self._lookup_error,
            voter=self._voter,
            voter_count=self._voter_count,
            promises=promises,
            withdrawn=last_withdrawn,
            zone=self._place.zone,
            leader_priority=self._place.priority,
            peers=self._peers,
            may_agree=self.may_agree(),
            unreached=sorted(known_addresses - self._reached),
        )

    def note_caller(self, address: str, cluster_id: str) -> None:
        """Note a call from the node at `address`. If that is a member, it gives its `cluster_id`, and has called
        because its cluster has a member at this node's address (rule 6)."""
        if address not in self._reached:
            self.has_news = True  # it may have just started, and its proposal needs this node to reach it (rule 10)
        if cluster_id and address not in self._listed_addresses and not self._promises.joining:
            self._update_promises(joining=cluster_id, expected_by=address)

    def answer(self, founding: Founding | None) -> NodeReport:
        """Answer another node with this node's report. If that node proposes a `founding`, first promise to it if
        possible. The report lists this node's promises, so it shows the proposer whether it has got one."""
        if founding is not None and founding not in self._promises.given:
            # A new proposal shows that its proposer has withdrawn all of its earlier ones.
            self._drop_withdrawn_promises({founding.proposer: founding.number - 1})
            if may_promise(self.report(), founding):
                self._update_promises(given=[*self._promises.given, founding])
                self.has_news = founding.proposer != self._node_id  # the cluster is about to exist
        return self.report()

    def _update_promises(self, **changes: Any) -> None:
        """Change these fields of the promises, on disk first."""
        promises = replace(self._promises, **changes)
        if promises != self._promises:
            self._save(promises)
            self._promises = promises

    def _drop_withdrawn_promises(self, withdrawn: Mapping[str, int]) -> None:
        """Drop the promises to withdrawn foundings. `withdrawn` maps each proposer's id to the number of the last
        proposal that it has withdrawn."""
        self._update_promises(given=outstanding(self._promises.given, withdrawn))

    # -- asking -------------------------------------------------------------------------------------------------------

    def round(self, listed: list[str], lookup_error: str, objection: Callable[[], str | None] = lambda: None) -> Round:
        """Make one attempt to become a member: ask all known addresses, and then enter a cluster that was created with
        this node as a founder, join an existing one, or propose a new one. If that fails, `waiting_for` says why.

        `listed` is what `peers=` or `discover=` stands for now, and `lookup_error` says why that may be incomplete.
        `objection` returns what else a founding has to wait for, or None. A round must end before the next one begins.
        This is a generator: it yields each `Ask` or `Join` that needs the network, and is sent the result.
        """
        self._listed_addresses = listed
        self._lookup_error = lookup_error
        self.has_news = False
        answers = yield from self._survey()
        reports = _reports_in(answers)
        self._reached = {address for address, answer in answers.items() if isinstance(answer, NodeReport)}
        withdrawn = {report.node_id: report.withdrawn for report in reports if not report.cluster_id}
        self._drop_withdrawn_promises(withdrawn)
        self._note_clusters(answers)
        self._note_conflict()
        if self.in_conflict:
            return
        if founding := self._founding_that_created_cluster(reports):
            self._enter(self._as_founder(founding))
        elif members := _members_in(answers):
            yield from self._join_if_expected(members)
        elif obstacle := obstacle_to_founding(answers) or objection() or _obstacle_in_archives(reports):
            self.waiting_for = obstacle + self._advice_on_earlier_list()
        elif obstacle := _obstacle_in_links([report for report in reports if report.node_id != self._node_id]):
            self.waiting_for = obstacle
        else:
            nodes = {report.node_id: report for report in reports}
            yield from self._propose(list(answers), nodes, withdrawn)

    def _advice_on_earlier_list(self) -> str:
        """Return advice if this node has promised to a founding with other addresses than its present `peers=`."""
        if not self._peers or all(sorted(each.founders) == self._peers for each in self._promises.given):
            return ""
        return ". This node has agreed to create a cluster with an earlier list. To give that up, empty its directory"

    def _survey(self) -> Generator[Ask, Answers, dict[str, NodeReport | str]]:
        """Ask every address that this node knows, then those that the new nodes there know, and so on (rule 1). Returns
        the report from each address, or the reason why there is none."""
        answers: dict[str, NodeReport | str] = {self._address: self.report()}
        while unasked := sorted(addresses_known_to(answers.values()) - answers.keys()):
            if len(answers) + len(unasked) > ADDRESSES_MAX:
                # Stop asking. One address without a report is enough to prevent a founding, and shows the reason.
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
                self._last_answer_round[address] = self._rounds
        for address, answer_round in list(self._last_answer_round.items()):
            is_member = bool(self._clusters[address])
            is_recent = self._rounds - answer_round <= SILENT_ROUNDS
            is_still_listed = address in answers
            if not (is_still_listed and is_member and is_recent):
                del self._clusters[address]
                del self._last_answer_round[address]

    def _note_conflict(self) -> None:
        """Update `in_conflict`. A node that has found several clusters joins none, and waits for help (rule 7)."""
        cluster_ids = set(self._clusters.values())
        if len(cluster_ids) > 1:
            self.in_conflict = list(self._clusters)
            self.waiting_for = f"an operator, because {two_clusters(self._clusters)}. This node joins neither"
        else:
            self.in_conflict = []

    def _founding_that_created_cluster(self, reports: list[NodeReport]) -> Founding | None:
        """Of the foundings to which this node has promised, return the one that makes it a founder, and that a report
        shows to have succeeded (rule 4). Returns None if there is none."""
        given = self._promises.given
        for position, founding in enumerate(given):
            later = given[position + 1 :]  # the promises that this node has given since
            is_founder = self._node_id in founding.founders.values()
            if is_founder and any(proves_success(report, founding, later) for report in reports):
                return founding
        return None

    def _as_founder(self, founding: Founding) -> InitialState:
        """Return the state with which a founder of this cluster begins."""
        voters = sorted(founding.founders)
        voter_count = len(voters)
        autopilot = None
        if not founding.is_fixed:  # the founders have `discover=`, not `peers=`
            autopilot = AutopilotState(voter_count, discovering=dict.fromkeys(voters, voter_count))
        members = Members(index=0, voters=voters, learners=[], node_ids=dict(founding.founders), autopilot=autopilot)
        return InitialState(founding.cluster_id, self._node_id, members)

    def _join_if_expected(self, members: dict[str, NodeReport]) -> Round:
        """Ask one of these members to admit this node. With `peers=`, only those that list its address are asked."""
        members_to_ask = [
            address for address, report in members.items() if not self._peers or _lists_address(report, self._address)
        ]
        if members_to_ask:
            yield from self._join(members_to_ask)
        else:
            self.waiting_for = _describe_unexpected(self._address, next(iter(members)))

    def _join(self, members: list[str]) -> Round:
        """Ask one member to admit this node, and enter the cluster if it does. Each attempt asks the next member,
        because one of them may be cut off."""
        member = members[self._join_attempts % len(members)]
        # From now on, this node promises to no founding (rule 6).
        self._update_promises(joining=self._clusters[member], expected_by="")
        waiting_for = f"the cluster of {member} to admit this node"
        if self._join_attempts == 0:  # later attempts keep showing why the last one failed
            self.waiting_for = waiting_for
        self._join_attempts += 1
        result = yield Join(member, self._clusters[member])
        if not isinstance(result, InitialState):
            self.waiting_for = f"{waiting_for}: {result}"
        elif self._is_copy_of_voter(result):
            self.waiting_for = (
                f"an operator, because its directory is an old copy of that of a voter in the cluster of {member}. "
                "The copy has no data: stop this node, and empty its directory"
            )
        else:
            self._enter(result)

    def _is_copy_of_voter(self, admitted: InitialState) -> bool:
        """Whether the cluster counts this node's vote, although the node has never agreed to create it (rule 11)."""
        members = admitted.members
        is_voter = any(members.node_ids.get(name) == self._node_id for name in members.voters)
        return is_voter and all(founding.cluster_id != admitted.cluster_id for founding in self._promises.given)

    def _propose(self, addresses: list[str], nodes: dict[str, NodeReport], withdrawn: dict[str, int]) -> Round:
        """Try to create a cluster, unless this node should leave that to others, or an earlier founding is still open.

        `addresses` are all those that were asked. `nodes` has the reports from there, and `withdrawn` the number of the
        last proposal that each node has withdrawn, both by node id.
        """
        if not self._voter:
            self.waiting_for = "the nodes that may vote to create the cluster"
            return
        places = {node_id: Place(node.zone, node.leader_priority) for node_id, node in nodes.items() if node.voter}
        count = wanted_voters(nodes.values())
        founders = choose_voters([self._node_id], count, places)  # the proposer must be a founder
        if self._should_defer(founders, count, places):
            self._deferred_rounds += 1
            self.waiting_for = "a node with a better zone or leader_priority to create the cluster"
            return
        founding = self._next_founding(addresses, nodes, founders)
        if obstacle := _earlier_founding_in_way(founding, nodes, withdrawn):
            self.waiting_for = obstacle
            return
        # Store the number first, so that after a crash this node reports the proposal as withdrawn (rule 3).
        self._update_promises(proposed=founding.number)
        self._proposing = True
        try:
            yield from self._collect_promises(founding, nodes)
        finally:
            self._proposing = False

    def _should_defer(self, founders: Mapping[str, Place], count: int, places: Mapping[str, Place]) -> bool:
        """Whether to leave the founding to others for another round, because the voters would be placed better without
        this node than `founders` are. It does so for at most `DEFERRED_ROUNDS` rounds (rule 8)."""
        best_founders = choose_voters([], count, places)
        is_badly_placed = weakness(founders.values()) > weakness(best_founders.values())
        return is_badly_placed and self._deferred_rounds < DEFERRED_ROUNDS

    def _next_founding(self, addresses: list[str], nodes: dict[str, NodeReport], voter_ids: Iterable[str]) -> Founding:
        """Return this node's next proposal: a new cluster with these voters, to which all `nodes` must promise."""
        founders = {nodes[node_id].address: node_id for node_id in voter_ids}
        number = self._promises.proposed + 1
        is_fixed = bool(self._peers)
        return Founding(self._new_cluster_id(), self._node_id, number, addresses, sorted(nodes), founders, is_fixed)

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
                self.waiting_for = f"{address} to agree to create the cluster"
                return
        self._enter(self._as_founder(founding))


def _reports_in(answers: Answers) -> list[NodeReport]:
    return [answer for answer in answers.values() if isinstance(answer, NodeReport)]


def _members_in(answers: Answers) -> dict[str, NodeReport]:
    """Return the answers that have come from members of a cluster."""
    reports = {address: answer for address, answer in answers.items() if isinstance(answer, NodeReport)}
    return {address: report for address, report in reports.items() if report.cluster_id}


def _lists_address(member: NodeReport, address: str) -> bool:
    """Whether a member reports that its cluster has a member at this address."""
    return any(is_same(address, known) for known in member.known)


def _describe_unexpected(own_address: str, member: str) -> str:
    """Return, as the end of a sentence, what a node with `peers=` waits for if no member lists its address."""
    return (
        f"an operator, because {not_a_member(own_address, member)}. If {member} is in peers= by mistake, correct the "
        "list"
    )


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
    """Return what a founding has to wait for, as the end of a sentence, or None if nothing is in its way.

    Every address must have answered, no node may have a problem, and enough of them must want a vote (rule 1). The
    caller has checked that no answer is from a member of a cluster.
    """
    reports = _reports_in(answers)
    if difference := _obstacle_in_lists(reports):  # this comes first, because a wrong address never answers
        return difference
    if expectation := _obstacle_in_expectations(reports):
        return expectation
    unanswered = [f"{address} ({answer})" for address, answer in sorted(answers.items()) if isinstance(answer, str)]
    if unanswered:
        return f"an answer from {_listing(unanswered)}, without which no cluster is created"
    for report in reports:
        if obstacle := _obstacle_at(report, answers):
            return obstacle
    voters = {report.node_id: report.address for report in reports if report.voter}  # a node counts once, by its id
    count = wanted_voters(reports)
    if len(voters) < count:
        listing = _listing(sorted(voters.values())) or "none"
        return f"more nodes: voter_count={count} needs {count} that may vote, and discover= has found {listing}"
    return None


def _obstacle_in_archives(reports: list[NodeReport]) -> str | None:
    """Return what a founding has to wait for if the archive of one of these nodes may have data, or None."""
    for report in reports:
        if not report.may_agree:
            return f"the archive of {report.address}, which is not known to be empty. That node's status says why"
    return None


def _obstacle_in_links(reports: list[NodeReport]) -> str | None:
    """Return what a founding has to wait for if one of these nodes has not reached all others, or None (rule 10)."""
    for report in reports:
        if report.unreached:
            return (
                f"{report.address} to get an answer from {_listing(report.unreached)}. Every node must be able to "
                "connect to every other one. That node's status says why it can't"
            )
    return None


def _obstacle_in_expectations(reports: list[NodeReport]) -> str | None:
    """Return what to wait for if a cluster that these nodes don't list expects one of them, or None (rule 6)."""
    for report in reports:
        member = report.promises.expected_by  # a member whose cluster lists this node's address, or ""
        if member and member not in report.known:
            return (
                f"an operator, because the cluster of {member} has a member at {report.address}. To join that cluster, "
                f"add {member} to {'peers=' if report.peers else 'discover='}. To create another one, run `replidict "
                f"remove {report.address} --node {member}`, then stop {report.address} and empty its directory"
            )
    return None


def _obstacle_in_lists(reports: list[NodeReport]) -> str | None:
    """Return what a founding has to wait for if these nodes don't all have the same `peers=`, or None (rule 9)."""
    first, *others = reports
    different = next((report for report in others if report.peers != first.peers), None)
    if different is None:
        return None
    return (
        f"an operator, because {_describe_list(first)}, but {_describe_list(different)}. All nodes need the same "
        "addresses in address= and peers=, spelled the same way"
    )


def _describe_list(report: NodeReport) -> str:
    if not report.peers:
        return f"{report.address} has discover="
    return f"{report.address} has peers=[{', '.join(report.peers)}]"


def _obstacle_at(report: NodeReport, answers: Answers) -> str | None:
    """Return what a founding has to wait for because of one node, or None: its lookup has failed, it has begun to join
    a cluster (rule 6), or another node answers at the address that it gives as its own."""
    if report.lookup_error:
        return f"discover= on {report.address}: {report.lookup_error}"
    if report.promises.joining:
        return (
            f"a member of the cluster that {report.address} has begun to join. If that cluster is gone for good, "
            f"stop {report.address} and empty its directory"
        )
    answer_at_address = answers[report.address]
    if isinstance(answer_at_address, NodeReport) and answer_at_address.node_id != report.node_id:
        return f"an operator, because two nodes go by the address {report.address}: give each its own address="
    return None


def outstanding(given: list[Founding], withdrawn: Mapping[str, int]) -> list[Founding]:
    """Return the foundings that are not known to be withdrawn."""
    return [founding for founding in given if founding.number > withdrawn.get(founding.proposer, 0)]


def may_promise(report: NodeReport, founding: Founding) -> bool:
    """Whether the node with this report may promise to a founding. It may not if that could lead to two clusters."""
    is_asked = report.node_id in founding.nodes
    proposer_is_founder = founding.proposer in founding.founders.values()
    if not is_asked or not proposer_is_founder or not report.may_agree:
        return False
    if report.unreached:
        return False  # it might never find out that the cluster exists (rule 10)
    fixed_founders = sorted(founding.founders) if founding.is_fixed else []
    if fixed_founders != report.peers:
        return False  # the proposer has another `peers=` than the node, or only one of them has that (rule 9)
    if report.promises.joining:
        return False  # it has begun to join an existing cluster
    # The node's list of addresses may have changed since the proposer asked. A cluster might be running at a new one.
    proposer_has_asked_all = not report.lookup_error and set(report.known) <= set(founding.addresses)
    if not proposer_has_asked_all:
        return False
    return all(supersedes(founding, earlier) for earlier in report.promises.given)


def has_promised(answer: NodeReport | str, node_id: str, founding: Founding) -> bool:
    """Whether this answer is the promise of the node with this id."""
    return isinstance(answer, NodeReport) and answer.node_id == node_id and founding in answer.promises.given


def supersedes(new: Founding, old: Founding) -> bool:
    """Whether a node that has promised to `old`, which was never withdrawn, may still promise to `new` (rule 5).

    It may if the proposer of `old` has lost its disk, and so can't withdraw, unless a majority of the founders of `old`
    is gone, too: those might be running as a cluster elsewhere. A founder is gone if it is not among the nodes of
    `new`, because the proposer of `new` has had an answer from every founder's address.
    """
    gone_founders = set(old.founders.values()) - set(new.nodes)
    majority_is_gone = 2 * len(gone_founders) > len(old.founders)
    return old.proposer in gone_founders and not majority_is_gone


def proves_success(report: NodeReport, founding: Founding, later: list[Founding]) -> bool:
    """Whether another node's report shows that `founding` has succeeded, so that this node may enter that cluster.

    `later` are the foundings to which this node has promised since. Any of them would supersede `founding`, so the
    report must also show that none of them can ever succeed (rule 5).
    """
    if report.cluster_id == founding.cluster_id:
        # The reporter has become a member, so no founding that needs its promise can succeed.
        return all(report.node_id in other.nodes for other in later)
    # A node joins only a cluster that it has found running. But that says nothing about the later foundings.
    return report.promises.joining == founding.cluster_id and not later


def two_clusters(clusters: Mapping[str, str]) -> str:
    """Return the message that tells an operator that several clusters were found, and what to do. `clusters` maps
    addresses to cluster ids."""
    descriptions = []
    for cluster_id in sorted(set(clusters.values())):
        addresses = sorted(address for address in clusters if clusters[address] == cluster_id)
        descriptions.append(f"{cluster_id} at {_listing(addresses)}")
    listing = "; ".join(descriptions)
    return (
        f"this node finds different clusters, which share no data: {listing}. Decide which one to keep, export "
        "what you need from the other, then stop its nodes and empty their directories"
    )


def _earlier_founding_in_way(
    new: Founding, nodes: Mapping[str, NodeReport], withdrawn: Mapping[str, int]
) -> str | None:
    """If one of the nodes is still bound by its promise to another founding, return what `new` has to wait for."""
    for report in nodes.values():
        for earlier in outstanding(report.promises.given, withdrawn):
            if not supersedes(new, earlier):
                return _describe_unfinished(earlier, report, nodes)
    return None


def _describe_unfinished(founding: Founding, promiser: NodeReport, nodes: Mapping[str, NodeReport]) -> str:
    """Return what to wait for, as the end of a sentence, because `promiser` has promised to a founding that has neither
    succeeded nor been withdrawn. `nodes` are those that have answered, by id."""
    proposer = next(address for address, node_id in founding.founders.items() if node_id == founding.proposer)
    proposer_has_answered = founding.proposer in nodes
    if proposer_has_answered:
        return f"{proposer} to finish creating the cluster"
    return (
        f"the node that began to create a cluster at {proposer}, where another node answers now. If its disk is lost "
        f"for good, stop {promiser.address} and empty its directory"
    )


def _listing(items: list[str]) -> str:
    """Join the first few items with commas, and say how many are left out."""
    text = ", ".join(items[:NAMED_MAX])
    if len(items) > NAMED_MAX:
        text += f" and {len(items) - NAMED_MAX} more"
    return text
