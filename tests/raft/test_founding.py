"""The rules for bootstrapping a cluster by discovery, where the simulator can't tell a violation from bad luck."""

import pytest

from replidict.messages.discovery_messages import ADDRESSES_MAX, Founding, NodeReport, Promises
from replidict.raft.policy.founding import DEFERRED_ROUNDS, SILENT_ROUNDS, Ask, Join, Newcomer
from replidict.storage.directory import InitialState
from replidict.storage.schema import Identity, Members

FOUNDING = Founding("cluster", "b", 2, ["a:1", "b:1"], ["a", "b"], {"a:1": "a", "b:1": "b"})
NOT_READY = {"b:1": NodeReport("b", "b:1", "", unreached=["a:1"])}
"""The answer of a node "b" that has yet to reach "a". So "a" may promise, but makes no proposal of its own."""


def newcomer(entered=None, voter_count=2):
    """Return the new node "a". When it becomes a member of a cluster, that is recorded in the list `entered`."""
    return Newcomer(
        Identity("", "a", "a:1"), Promises(), voter=True, voter_count=voter_count, save=lambda promises: None,
        enter=(entered if entered is not None else []).append, new_cluster_id=lambda: "new",
    )  # fmt: skip


def run_round(node, listed, answers, lookup_error="", admitted="no"):
    """Run a discovery round that finds the `listed` addresses, which give these `answers`. Return its steps."""
    steps = node.round(listed, lookup_error)
    taken = []
    result = None
    while True:
        try:
            taken.append(step := steps.send(result))
        except StopIteration:
            return taken
        result = {each: answers.get(each, "refused") for each in step.addresses} if isinstance(step, Ask) else admitted


def test_a_node_promises_only_if_all_addresses_that_it_knows_now_have_answered():
    """A new node accepts a proposal to create a cluster only if the proposal covers every address of its
    last lookup.
    """
    node = newcomer()
    assert node.answer(FOUNDING).promises.given == []  # before its first lookup
    run_round(node, ["b:1", "c:1"], NOT_READY | {"c:1": NodeReport("c", "c:1", "")})
    assert node.answer(FOUNDING).promises.given == []  # "c:1" is not part of the proposal
    run_round(node, ["b:1"], NOT_READY)
    assert node.answer(FOUNDING).promises.given == [FOUNDING]


def test_a_node_promises_only_after_it_has_reached_every_address():
    """A node that can't call the proposer would never learn that the cluster exists. A call from there ends its pause,
    so that it tries again at once."""
    node = newcomer()
    run_round(node, ["b:1"], {})
    assert node.answer(FOUNDING).promises == Promises()
    node.note_caller("b:1", "")
    assert node.has_news
    run_round(node, ["b:1"], NOT_READY)
    node.note_caller("b:1", "")
    assert not node.has_news
    assert node.answer(FOUNDING).promises.given == [FOUNDING]


def test_a_node_that_cannot_be_called_proposes_nothing():
    """It stores nothing either, so it gets a new id at its next start, and its address can be corrected."""
    node = newcomer()
    assert run_round(node, ["b:1"], NOT_READY) == [Ask(["b:1"])]
    assert node.report().promises == Promises()
    assert node.waiting_for.startswith("b:1 to get an answer from a:1")


def test_a_node_that_a_cluster_expects_creates_no_other_and_joins_only_one_that_it_lists():
    """The node neither proposes nor promises, and says how to go on. It asks to join once it lists the member."""
    node = newcomer()
    node.note_caller("m:1", "old")
    assert run_round(node, ["b:1"], {"b:1": NodeReport("b", "b:1", "")}) == [Ask(["b:1"])]
    assert "add m:1 to discover=" in node.waiting_for
    assert "`replidict remove a:1 --node m:1`" in node.waiting_for
    assert node.answer(FOUNDING).promises.given == []
    assert run_round(node, ["m:1"], {"m:1": NodeReport("m", "m:1", "old")})[-1] == Join("m:1", "old")


@pytest.mark.parametrize("is_voter", [False, True])
def test_a_copy_of_a_directory_does_not_join_with_the_vote_of_the_original(is_voter):
    """A new node is admitted as a learner. If its id has a vote already, another directory has earned that."""
    entered = []
    node = newcomer(entered)
    voters, learners = (["a:1", "b:1"], []) if is_voter else (["b:1"], ["a:1"])
    admitted = InitialState("cluster", "a", Members(7, voters, learners, FOUNDING.founders))
    run_round(node, ["b:1"], {"b:1": NodeReport("b", "b:1", "cluster")}, admitted=admitted)
    assert entered == ([] if is_voter else [admitted])
    assert ("empty its directory" in node.waiting_for) == is_voter


def test_a_late_report_of_the_proposer_does_not_withdraw_a_newer_proposal():
    """A node that has accepted proposal 2 keeps its promise when the proposer reports that proposal 1 is withdrawn."""
    node = newcomer()
    run_round(node, ["b:1"], NOT_READY)
    node.answer(FOUNDING)  # it accepts proposal 2 of `b`
    run_round(node, ["b:1"], {"b:1": NodeReport("b", "b:1", "", withdrawn=1)})
    assert (node.report().promises.given, node.waiting_for) == ([FOUNDING], "b:1 to finish creating the cluster")


def test_founders_are_named_by_id_and_a_node_on_a_new_disk_has_to_join():
    """Two nodes with the same address find that the cluster exists. The one that accepted the proposal to create it
    becomes a member directly. The one that lost its disk, and with it the promise, has to ask to join.
    """
    entered = []
    member = {"b:1": NodeReport("b", "b:1", "cluster")}
    founder = newcomer(entered)
    wiped = newcomer(entered)
    run_round(founder, ["b:1"], NOT_READY)
    founder.answer(FOUNDING)
    # Its last step is a request to join.
    assert run_round(wiped, ["b:1"], member)[-1] == ("b:1", "cluster") and not entered
    run_round(founder, ["b:1"], member)
    assert [(each.cluster_id, each.members.node_ids) for each in entered] == [("cluster", FOUNDING.founders)]


def test_a_second_cluster_still_counts_while_it_is_listed_but_silent():
    """A node that has discovered two clusters joins neither, even if one stops answering. It joins the other once the
    silent address is no longer listed.
    """
    node = newcomer()
    first = {"b:1": NodeReport("b", "b:1", "one")}  # b:1 is a member of the cluster "one"
    run_round(node, ["b:1", "c:1"], first | {"c:1": NodeReport("c", "c:1", "two")})
    assert len(run_round(node, ["b:1", "c:1"], first)) == 1 and node.in_conflict  # it only asks, and doesn't join
    assert run_round(node, ["b:1"], first)[-1] == ("b:1", "one")  # it asks b:1 to let it join


def test_a_second_cluster_that_stays_silent_stops_counting():
    """A node that has discovered two clusters joins one of them after the other was silent for
    `SILENT_ROUNDS` rounds.
    """
    node = newcomer()
    first = {"b:1": NodeReport("b", "b:1", "one")}  # b:1 is a member of the cluster "one"
    run_round(node, ["b:1", "c:1"], first | {"c:1": NodeReport("c", "c:1", "two")})  # c:1 answers only this once
    last_steps = [run_round(node, ["b:1", "c:1"], first)[-1] for _ in range(SILENT_ROUNDS + 1)]
    # A round ends with a question to both, until the node asks b:1 to let it join "one".
    assert last_steps == [*[Ask(["b:1", "c:1"])] * SILENT_ROUNDS, ("b:1", "one")]


def test_two_nodes_with_one_address_create_no_cluster():
    """A node does not create a cluster while another node claims the same address."""
    node = newcomer()
    run_round(node, ["b:1"], {"b:1": NodeReport("b", "a:1", "")})
    assert "two nodes go by the address a:1" in node.waiting_for


def test_the_highest_voter_count_decides():
    """A node with `voter_count=2` waits for a third node if its peer has `voter_count=3`."""
    node = newcomer()
    run_round(node, ["b:1"], {"b:1": NodeReport("b", "b:1", "", voter_count=3)})
    assert "voter_count=3 needs 3" in node.waiting_for


def test_too_many_addresses_are_not_asked():
    """If a peer reports so many addresses that the limit is exceeded, the node contacts none of them, and says why."""
    node = newcomer()
    known = [f"c:{port}" for port in range(1, ADDRESSES_MAX)]
    assert run_round(node, ["b:1"], {"b:1": NodeReport("b", "b:1", "", known)}) == [Ask(["b:1"])]
    assert "more than 256 addresses" in node.waiting_for


def proposed_founders(node, places):
    """Run a round with nodes whose ids are in the opposite order of their addresses. Returns the ids of the founders
    that it proposes."""
    addresses = {node_id: f"{9 - number}:1" for number, node_id in enumerate(places)}
    reports = {
        addresses[each]: NodeReport(each, addresses[each], "", voter_count=3, zone=zone, leader_priority=priority)
        for each, (zone, priority) in places.items()
    }
    foundings = [step.founding for step in run_round(node, list(reports), reports) if step.founding]
    return "".join(sorted(foundings[0].founders.values())) if foundings else None


def test_founders_are_chosen_by_zone_then_by_priority_then_by_id():
    """The initial voters are spread over the zones. Within a zone, the higher priority wins, then the lower node id."""
    # Node id: (zone, priority).
    places = {"b": ("", 1), "c": ("x", 1), "d": ("x", 2), "e": ("y", 1), "f": ("y", 1), "g": ("x", 2)}
    assert proposed_founders(newcomer(), places) == "ade"


def test_a_node_leaves_the_founding_to_better_ones_but_not_for_ever():
    """A node lets nodes with a higher priority create the cluster. If they haven't done so after `DEFERRED_ROUNDS`
    rounds, it makes a proposal itself.
    """
    node = newcomer()
    # The zone and priority of three other nodes. This node, "a", has a lower priority.
    places = dict.fromkeys("bcd", ("", 2))
    # Each call runs one round, and returns the ids of the founders that the node proposes, if any.
    assert [proposed_founders(node, places) for _ in range(DEFERRED_ROUNDS + 1)] == [None] * DEFERRED_ROUNDS + ["abc"]
