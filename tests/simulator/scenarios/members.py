"""Scenarios in which members join and leave (see `scenarios`)."""

import random
from functools import partial

from replidict.local_copy.proposals import do_nothing
from replidict.local_copy.reads import Read
from replidict.messages.peer_messages import (
    AddMember,
    AppendEntries,
    Change,
    ConfirmLeader,
    MembersAre,
    Message,
    RemoveMember,
    Verdict,
)
from replidict.testing.simulator.loop import Violation
from tests.simulator.all_faults import back_up
from tests.simulator.checked_cluster import Cluster
from tests.simulator.machines import Machine
from tests.simulator.operators import Operator
from tests.simulator.scenarios.basics import leader, put, until, wait_for_leader, without_handovers

type Reply = list[tuple[Verdict, str]]


def request_change(machine: Machine, wanted: Change) -> Reply:
    """Request a change from a node. The answer is appended to the returned list."""
    reply: Reply = []
    assert machine.node is not None
    engine = machine.node.engine
    machine.node.call(lambda: engine.reconfiguration.ask(wanted, lambda *answer: reply.append(answer)))
    return reply


def complete_change(cluster: Cluster, wanted: AddMember | RemoveMember) -> None:
    """Request a change from the current leader, until it is made."""
    for _ in range(50):
        reply = request_change(wait_for_leader(cluster), wanted)
        until(cluster, partial(bool, reply), f"{wanted} is answered")
        if reply[0][0] in ("done", "absent"):
            return
        cluster.loop.run_until(cluster.loop.now + 0.1)
    raise Violation("scenario", f"{wanted} is not made")


def a_voter_that_is_let_go_is_needed(cluster: Cluster) -> None:
    """A voter that is being removed becomes a candidate if the others need its log.

    Of four voters, only the leader and the one that leaves have the removal in their logs when the leader crashes. The
    other two don't get the vote of the one that leaves, because its log is longer. Without it they are no majority.
    """
    cluster.start()
    first = wait_for_leader(cluster)
    goes, *stay = (machine for machine in cluster.machines.values() if machine is not first)
    names = [machine.address for machine in stay]

    def only_to_who_goes(sender: str, receiver: str, message: Message) -> bool:
        return not (receiver in names and isinstance(message, AppendEntries) and message.entries)

    cluster.network.filter = only_to_who_goes
    request_change(first, RemoveMember(goes.address))
    assert goes.node is not None
    held = goes.node.engine
    until(cluster, lambda: goes.address not in held.state.members.voters, "it has the entry that lets it go")
    cluster.loop.run_until(cluster.loop.now + 0.1)
    first.crash()
    cluster.network.filter = None
    until(cluster, lambda: leader(cluster) is not None, "another leader, of three that are left of four")
    until(cluster, lambda: goes.removed, "the change is made, and it goes")
    first.start()
    wait_for_leader(cluster)
    if cluster.checker.members.latest.voters != {first.address, *names}:
        raise Violation("scenario", f"the members are {cluster.checker.members.latest}")


def who_is_let_go_takes_it_back(cluster: Cluster) -> None:
    """A member that is being removed is elected, and undoes its removal on a node whose configuration no longer
    contains it.

    Of five voters, only the leader and one more have the removal in their logs when the leader crashes. The others
    elect the one that was to leave.
    """
    cluster.start()
    first = wait_for_leader(cluster)
    goes, knows, *rest = (machine for machine in cluster.machines.values() if machine is not first)
    names = [machine.address for machine in (goes, *rest)]
    cluster.network.filter = lambda sender, receiver, message: (
        not (receiver in names and isinstance(message, AppendEntries) and message.entries)
    )
    request_change(first, RemoveMember(goes.address))
    assert knows.node is not None and goes.node is not None
    held = knows.node.engine
    elected = goes.node.engine
    until(cluster, lambda: goes.address not in held.state.members.voters, "one more has the entry")
    cluster.loop.run_until(cluster.loop.now + 0.1)
    first.crash()
    knows.pause()
    cluster.network.filter = None
    for _ in range(20):
        if elected.state.is_leader:
            break
        until(cluster, lambda: leader(cluster) is not None, "a leader of the other three")
        now = leader(cluster)
        if now is not None and now.node is not None and now is not goes:
            now.node.engine.transfer.begin(goes.address)
            now.wake()
        cluster.loop.run_until(cluster.loop.now + 0.5)
    until(cluster, lambda: elected.state.is_leader, "the one that was to go leads")
    without_handovers(cluster)  # or another leader would undo the removal instead
    knows.resume()
    first.start()
    until(cluster, lambda: goes.address in held.state.members.voters, "it takes the change back")
    wait_for_leader(cluster)


def all_it_knew_are_gone(cluster: Cluster) -> None:
    """A member was away while all others were replaced. When it comes back, the new members tell it the current
    configuration."""
    operator = Operator(cluster, random.Random(0))
    cluster.start()
    wait_for_leader(cluster)
    founders = list(cluster.machines)

    def join(address: str) -> None:
        operator._begin(address, operator._join(address, True, False))
        until(cluster, lambda: not operator.busy and address in cluster.checker.members.latest.voters, "it joins", 30)

    join("n5:7000")
    away = cluster.machines["n5:7000"]
    away.crash()
    for gone, comes in zip(founders, ("n6:7000", "n7:7000", "n4:7000"), strict=True):
        join(comes)
        complete_change(cluster, RemoveMember(gone))
    away.start()

    def knows() -> bool:
        latest = cluster.checker.members.latest
        return (
            away.node is not None
            and away.node.engine.state.members == latest
            and away.node.engine.state.leader is not None
        )

    until(cluster, knows, "it knows the members, and follows their leader")


def a_new_leader_knows_nobody_yet(cluster: Cluster) -> None:
    """A new leader removes no voter before it knows that the remaining ones are a majority.

    Of three voters, one is silent, and another one has just handed over its leadership.
    """
    cluster.start()
    first = wait_for_leader(cluster)
    silent, second = (machine for machine in cluster.machines.values() if machine is not first)
    assert first.node is not None and second.node is not None
    engine = second.node.engine
    silent.pause()
    first.node.engine.transfer.begin(second.address)
    first.wake()
    until(cluster, lambda: engine.state.is_leader, "the second one leads")
    until(cluster, lambda: engine.log.term_at(engine.state.commit_index) == engine.state.term, "and may make changes")
    for _ in range(20):
        request_change(second, RemoveMember(first.address))
        cluster.loop.run_until(cluster.loop.now + 0.02)
    if first.address not in engine.state.members.voters:
        raise Violation("majority", f"{first.address} is removed, and {silent.address} is silent")


def a_read_while_the_cluster_shrinks(cluster: Cluster) -> None:
    """A read that waits for a voter's answer is served when that voter is removed."""
    cluster.start()
    first = wait_for_leader(cluster)
    assert first.node is not None
    third, second = (machine for machine in cluster.machines.values() if machine is not first)
    complete_change(cluster, RemoveMember(third.address))
    put(first, 1)
    cluster.loop.run_until(cluster.loop.now + 0.5)
    first.node.engine.read_index.end_lease()  # with a lease, the read would not need a round
    cluster.network.filter = lambda sender, receiver, message: not isinstance(message, ConfirmLeader)
    answered: list[bool] = []
    first.node.reads.submit(Read(lambda: answered.append(True)))
    cluster.loop.run_until(cluster.loop.now + 0.1)
    complete_change(cluster, RemoveMember(second.address))
    until(cluster, lambda: bool(answered), "the read is answered")


def a_backup_beside_a_change(cluster: Cluster) -> None:
    """A follower applies a membership change, starts a backup, and crashes during it. After a restart, it still knows
    the change."""
    cluster.start()
    first = wait_for_leader(cluster)
    stays, goes = (machine for machine in cluster.machines.values() if machine is not first)
    put(first, 1)
    cluster.loop.run_until(cluster.loop.now + 0.1)
    back_up(stays, crashes=True)
    # It must learn of the change only by applying its log.
    cluster.network.filter = lambda sender, receiver, message: (
        receiver != stays.address or not isinstance(message, MembersAre)
    )
    request_change(first, RemoveMember(goes.address))
    until(cluster, lambda: stays.node is None, "it crashes")
    stays.before_step = do_nothing
    stays.start()
    assert stays.node is not None  # it has not heard from any other node yet
    if goes.address in stays.node.engine.state.members.all:
        raise Violation("configuration", f"{stays.address} has forgotten that {goes.address} was removed")


def a_change_is_cut_off(cluster: Cluster) -> None:
    """A leader goes back to the previous configuration when the next leader replaces the entry of an uncommitted
    change."""
    cluster.start()
    first = wait_for_leader(cluster)
    assert first.node is not None
    engine = first.node.engine
    before = engine.state.members
    cluster.network.filter = lambda sender, receiver, message: (
        sender != first.address or not isinstance(message, AppendEntries)
    )
    request_change(first, AddMember("n4:7000", voter=False))
    until(cluster, lambda: engine.state.members != before, "it goes by the change")
    until(cluster, lambda: leader(cluster) not in (None, first), "another leader")
    cluster.network.filter = None
    until(cluster, lambda: engine.state.members == before, "it takes the change back")


def a_new_disk_forgets_a_write(cluster: Cluster) -> None:
    """A committed write survives when one of the two disks that contain it is replaced by an empty one.

    While the other one is down, the new disk and the third node, which lacks the write, must not elect a leader.
    """
    cluster.start()
    first = wait_for_leader(cluster)
    replaced, lacks = (machine for machine in cluster.machines.values() if machine is not first)
    lacks.crash()
    write = put(first, 1)
    until(cluster, lambda: write.result is not None, "the write is acknowledged")
    first.crash()
    replaced.crash()
    replaced.replace_disk(cluster.founding(cluster.founders))
    replaced.start()
    lacks.start()
    cluster.loop.run_until(cluster.loop.now + 5)
    first.start()
    until(cluster, lambda: leader(cluster) is first, "who has the write leads")
