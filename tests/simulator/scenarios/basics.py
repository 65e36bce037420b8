"""The steps that all scenarios share, and the scenarios of elections, reads and the log."""

from collections.abc import Callable

from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import decode, encode, encode_key
from replidict.local_copy import proposals
from replidict.local_copy.proposals import Write
from replidict.local_copy.reads import Read
from replidict.messages.peer_messages import AppendEntries, Message, ReadIndexReply, SnapshotChunk, VoteReply
from replidict.raft import engine, replication
from replidict.raft.state import Role
from replidict.storage import snapshot
from replidict.storage.state import state_table
from replidict.testing.simulator.loop import Violation
from tests.simulator import limits
from tests.simulator.checked_cluster import Cluster
from tests.simulator.disk import disk_of
from tests.simulator.machines import Machine

type Scenario = Callable[[Cluster], None]


def until(cluster: Cluster, condition: Callable[[], bool], what: str, seconds: float = 10.0) -> None:
    """Let time pass until the condition is true. Raises `Violation` if that takes longer than `seconds`."""
    if not condition():
        cluster.loop.run_until(cluster.loop.now + seconds, condition)
    if not condition():
        raise Violation("scenario", f"{what}: not within {seconds} s")


def leader(cluster: Cluster) -> Machine | None:
    """Return the leader of the highest term that is running and not paused, or None."""
    found = [
        m for m in cluster.machines.values() if m.node is not None and m.node.engine.state.is_leader and not m.paused
    ]
    return max(found, key=lambda m: m.node.engine.state.term if m.node is not None else 0, default=None)


def without_handovers(cluster: Cluster) -> None:
    """Keep the leader from handing over, as it would to a member that reaches more members."""
    for machine in cluster.machines.values():
        if machine.node is not None:
            machine.node.engine.handover.decline()


def wait_for_leader(cluster: Cluster) -> Machine:
    """Wait for a leader that has committed an entry of its term, and whose log is committed on all running nodes."""

    def settled() -> bool:
        machine = leader(cluster)
        if machine is None or machine.node is None:
            return False
        engine = machine.node.engine
        running = [m.node.engine for m in cluster.machines.values() if m.node is not None]
        return engine.log.term_at(engine.state.commit_index) == engine.state.term and all(
            other.state.commit_index == engine.log.last_index for other in running
        )

    until(cluster, settled, "a leader")
    machine = leader(cluster)
    assert machine is not None
    return machine


def put(machine: Machine, number: int, filler: str = "", key: str = "key") -> Write:
    write = Write(cmd.Put(encode_key(key), encode(f"value {number}{filler}")), 100, lambda: None)
    assert machine.node is not None
    machine.node.proposals.submit(write)
    return write


def _around(cluster: Cluster, address: str) -> list[tuple[str, str]]:
    others = [other for other in cluster.machines if other != address]
    return [(address, other) for other in others] + [(other, address) for other in others]


def no_entry_is_deleted_or_sent_again(cluster: Cluster) -> None:
    """Without faults, no follower deletes an entry, and the leader sends no entry twice."""
    cluster.network.delay = (0.001, 0.03)
    cluster.start()
    wait_for_leader(cluster)
    machines = list(cluster.machines.values())
    for number in range(600):
        put(machines[number % len(machines)], number)
        cluster.loop.run_until(cluster.loop.now + 0.01)
    for machine in machines:
        assert machine.node is not None
        deleted = machine.node.engine.log.deleted_entries
        again = machine.node.engine.replication.entries_resent
        if deleted or again:
            raise Violation("no waste", f"{machine.address} deleted {deleted} entries and sent {again} again")


def _reopen(cluster: Cluster, machine: Machine, *, alone: bool) -> None:
    """Start a stopped node, and give it more than enough time to fall back."""
    cluster.network.block(_around(cluster, machine.address) if alone else [])
    machine.start()
    cluster.loop.run_until(cluster.loop.now + 10)


def a_reopened_node_waits_for_a_leader(cluster: Cluster) -> None:
    """A node that has missed a write shows it in its first read. If it is cut off, it shows what it has."""
    cluster.start()
    first = wait_for_leader(cluster)
    away = next(m for m in cluster.machines.values() if m is not first)
    for number, alone in enumerate([False, True]):
        away.close()
        write = put(first, number)
        until(cluster, lambda write=write: write.answered, "the write is acknowledged")
        _reopen(cluster, away, alone=alone)
        if not away.node.is_readable:
            raise Violation("first reads", f"{away.address} still withholds its copy")


def a_killed_node_never_falls_back(cluster: Cluster) -> None:
    """It has shown a write, but has not stored that the write is committed."""
    cluster.start()
    first = wait_for_leader(cluster)
    write = put(first, 1)
    until(cluster, lambda: write.answered and first.node.is_readable, "the write is shown")
    first.crash()
    _reopen(cluster, first, alone=True)


def a_leader_is_closed_during_a_write(cluster: Cluster) -> None:
    """It has lost its majority, so the write stays in its log. It is closed and started alone, twice."""
    cluster.start()
    first = wait_for_leader(cluster)
    write = put(first, 1)
    until(cluster, lambda: write.answered and first.node.is_readable, "the write is shown")
    cluster.network.block(_around(cluster, first.address))
    put(first, 2)
    state = first.node.engine.state
    until(cluster, lambda: state.log.last_index > state.last_applied, "the next write is in the log")
    for _ in range(2):
        cluster.checker.states.close(first)
        first.start()


def a_node_that_returns_disturbs_nobody(cluster: Cluster) -> None:
    """A follower that was cut off for a long time comes back, and doesn't depose the leader."""
    cluster.start()
    first = wait_for_leader(cluster)
    assert first.node is not None
    term = first.node.engine.state.term
    away = next(m for m in cluster.machines.values() if m is not first)
    cluster.network.block(_around(cluster, away.address))
    cluster.loop.run_until(cluster.loop.now + 10)
    cluster.network.heal()
    cluster.loop.run_until(cluster.loop.now + 5)
    terms = {m.address: m.node.engine.state.term for m in cluster.machines.values() if m.node is not None}
    if not first.node.engine.state.is_leader or set(terms.values()) != {term}:
        raise Violation("manners", f"{away.address} came back, and {first.address} lost the lead of {term}: {terms}")


def a_leader_without_a_majority_steps_down(cluster: Cluster) -> None:
    """A leader that is cut off from all others steps down after an election timeout."""
    cluster.start()
    first = wait_for_leader(cluster)
    assert first.node is not None
    cluster.network.block(_around(cluster, first.address), give_up=False)
    cluster.loop.run_until(cluster.loop.now + cluster.options.election_timeout + 2 * cluster.options.heartbeat)
    if first.node.engine.state.is_leader:
        raise Violation("manners", f"{first.address} still leads, and hears nobody")


def _cut_off_from_its_leader(cluster: Cluster) -> tuple[Machine, Machine, Machine]:
    """Start three nodes, and cut one follower off from the leader's messages. Returns the leader, this follower and the
    other one."""
    cluster.start()
    wait_for_leader(cluster)
    cluster.loop.run_until(cluster.loop.now + 1)  # until the level is raised, or the follower's log would be too old
    first = wait_for_leader(cluster)
    deaf, voter = (machine for machine in cluster.machines.values() if machine is not first)
    cluster.network.block([(first.address, deaf.address)], give_up=False)
    return first, deaf, voter


def _still_leads(first: Machine, deaf: Machine) -> None:
    if first.node is None or not first.node.engine.state.is_leader:
        raise Violation("manners", f"{first.address} had a majority, and lost the lead to {deaf.address}")


def a_voter_is_true_to_its_leader(cluster: Cluster) -> None:
    """A follower that hears from the leader votes for nobody else, so the leader can serve reads under its lease."""
    first, deaf, _ = _cut_off_from_its_leader(cluster)
    cluster.loop.run_until(cluster.loop.now + 5)
    _still_leads(first, deaf)


def a_voter_is_true_after_a_restart(cluster: Cluster) -> None:
    """A voter that has just restarted refuses to vote, because the leader's lease may rely on what it acknowledged
    before."""
    first, deaf, voter = _cut_off_from_its_leader(cluster)
    # While the candidate is connected to the leader, it would refuse the voter's new process on the leader's word.
    cluster.network.refuse_between([frozenset((first.address, deaf.address))])
    until(cluster, lambda: deaf.node is not None and deaf.node.engine.state.leader is None, "it asks for votes")
    cluster.network.block([(first.address, voter.address)])  # or the restarted voter would hear from the leader
    for _ in range(5):
        voter.crash()
        voter.start()
        cluster.loop.run_until(cluster.loop.now + 0.9 * cluster.options.election_timeout)
        if leader(cluster) is deaf:
            raise Violation("manners", f"{voter.address} has voted for {deaf.address} right after its restart")


def a_lease_ends_with_a_transfer(cluster: Cluster) -> None:
    """A leader that transfers its leadership gives up its lease, because the election doesn't wait for the lease to
    end."""
    cluster.start()
    first = wait_for_leader(cluster)
    assert first.node is not None
    cluster.loop.run_until(cluster.loop.now + 0.5)
    first.node.engine.transfer.begin()
    cluster.network.block([way for way in _around(cluster, first.address) if way[1] == first.address], give_up=False)
    first.wake()
    until(cluster, lambda: leader(cluster) is not first, "another leader")


def a_lease_ends_before_the_next_leader(cluster: Cluster) -> None:
    """A leader's process is paused, and could continue at any time. Its lease has ended when the next leader is
    elected."""
    cluster.start()
    first = wait_for_leader(cluster)
    cluster.loop.run_until(cluster.loop.now + 0.5)
    first.pause()
    until(cluster, lambda: leader(cluster) is not None, "another leader")


def a_deposed_leader_serves_no_read(cluster: Cluster) -> None:
    """A leader that was replaced, and doesn't know it yet, serves no linearizable read."""
    cluster.start()
    first = wait_for_leader(cluster)
    _read_by_way_of_a_deposed_leader(cluster, first, first)


def a_deposed_leader_helps_no_follower_to_read(cluster: Cluster) -> None:
    """A replaced leader answers no follower's read, even if the follower doesn't know the new leader either. The two
    are no majority of five."""
    cluster.start()
    first = wait_for_leader(cluster)
    follower = next(machine for machine in cluster.machines.values() if machine is not first)
    _read_by_way_of_a_deposed_leader(cluster, first, follower)


def _read_by_way_of_a_deposed_leader(cluster: Cluster, first: Machine, reader: Machine) -> None:
    assert first.node is not None and reader.node is not None
    put(first, 1)
    cluster.loop.run_until(cluster.loop.now + 0.5)
    unaware = {first.address, reader.address}
    others = [machine for machine in cluster.machines.values() if machine.address not in unaware]
    first.node.engine.transfer.begin(others[0].address)
    ways = [(other.address, address) for other in others for address in sorted(unaware)]
    cluster.network.block(ways, give_up=False)
    first.wake()
    until(cluster, lambda: any(m.node is not None and m.node.engine.state.is_leader for m in others), "another leader")
    write = put(others[0], 2)
    until(cluster, lambda: write.result is not None, "the other leader commits")
    served: list[str] = []

    def done() -> None:
        if read.error is None and reader.node is not None:
            served.append(str(decode(reader.node.machine.items["key"].value)))

    read = Read(done)
    reader.node.reads.submit(read)
    cluster.loop.run_until(cluster.loop.now + 0.3)
    if served and served != ["value 2"]:
        raise Violation("linearizability", f"{reader.address} reads {served}; 'value 2' was acknowledged elsewhere")


def a_new_leader_serves_no_read_yet(cluster: Cluster) -> None:
    """A new leader serves no linearizable read before it has committed an entry of its own term.

    The previous leader was lost right after it had acknowledged a write, before any follower knew that the write was
    committed.
    """
    cluster.start()
    first = wait_for_leader(cluster)
    others = [machine for machine in cluster.machines.values() if machine is not first]
    write = put(first, 1)

    def swallow(machine: Machine, unheard: Callable[[Message], bool]) -> None:
        assert machine.transport is not None
        post = machine.transport.post
        machine.transport.post = lambda address, message: unheard(message) or post(address, message)  # type: ignore[method-assign]

    swallow(first, lambda message: write.result is not None)
    for other in others:
        swallow(other, lambda message: isinstance(message, AppendEntries) and bool(message.entries))
    until(cluster, lambda: write.result is not None, "the write is acknowledged")
    cluster.network.block(_around(cluster, first.address), give_up=False)

    def leads(machine: Machine) -> bool:
        return machine.node is not None and machine.node.engine.state.is_leader

    until(cluster, lambda: any(map(leads, others)), "another leader")
    second = next(filter(leads, others))
    assert second.node is not None
    items = second.node.machine.items
    served = list[bool]()
    second.node.reads.submit(Read(lambda: served.append("key" in items)))
    cluster.loop.run_until(cluster.loop.now + 0.3)
    if False in served:
        raise Violation("linearizability", f"{second.address} does not see a write that was acknowledged elsewhere")


def an_answer_meets_a_full_queue(cluster: Cluster) -> None:
    """A follower's read is answered although the connection's queue is full at first."""
    cluster.start()
    first = wait_for_leader(cluster)
    follower = next(machine for machine in cluster.machines.values() if machine is not first)
    assert first.transport is not None and follower.node is not None
    post = first.transport.post
    refused = list[Message]()

    def full_at_first(address: str, message: Message) -> bool:
        if isinstance(message, ReadIndexReply) and len(refused) < 2:
            refused.append(message)
            return False
        return post(address, message)

    first.transport.post = full_at_first  # type: ignore[method-assign]
    answered: list[bool] = []
    follower.node.reads.submit(Read(lambda: answered.append(True)))
    until(cluster, lambda: bool(answered), "the read is answered")
    assert len(refused) == 2


def a_snapshot_of_what_is_known(cluster: Cluster) -> None:
    """A follower gets a snapshot that ends within its log, after its last applied entry. It keeps the later entries."""
    constants = [(state_table, "GATHER_ENTRIES", 1), (state_table, "GATHER_ROWS", 1), (engine, "APPLY_AT_ONCE", 1)]
    with limits.patched_limits([*constants, (proposals, "WINDOW", 10)]):
        cluster.start()
        first = wait_for_leader(cluster)
        assert first.node is not None
        source = first.node
        put(first, 0)
        cluster.loop.run_until(cluster.loop.now + 1)
        follower = next(machine for machine in cluster.machines.values() if machine is not first)
        assert follower.node is not None
        before = source.engine.log.last_index
        cluster.network.filter = lambda sender, receiver, message: (
            receiver != follower.address or (isinstance(message, AppendEntries) and bool(message.entries))
        )
        for number in range(6):
            source.engine.replicated_log.append(cmd.encode(cmd.OpenSession(b"nonce %d" % number)))
        first.wake()
        until(cluster, lambda: source.store.applied.index >= before + 2, "the leader's state table follows")
        made = snapshot.create(source.store.file.uri, cluster.directory / "by hand.snapshot")
        held = follower.node.engine
        if not held.state.last_applied < made.index < held.log.last_index:
            raise Violation("scenario", f"{held.state.last_applied} < {made.index} < {held.log.last_index} should hold")
        give_snapshot(cluster, made, first, follower)
        cluster.network.filter = None
        cluster.loop.run_until(cluster.loop.now + 1)
        wait_for_leader(cluster)


def a_snapshot_of_long_ago(cluster: Cluster) -> None:
    """A follower gets a snapshot that is older than its state, and doesn't go back."""
    cluster.start()
    first = wait_for_leader(cluster)
    assert first.node is not None
    put(first, 0)
    cluster.loop.run_until(cluster.loop.now + 1)
    made = snapshot.create(first.node.store.file.uri, cluster.directory / "by hand.snapshot")
    write = put(first, 1)
    until(cluster, lambda: write.result is not None, "there is more")
    wait_for_leader(cluster)
    follower = next(machine for machine in cluster.machines.values() if machine is not first)
    give_snapshot(cluster, made, first, follower)
    wait_for_leader(cluster)


def give_snapshot(cluster: Cluster, made: snapshot.Snapshot, leader: Machine, follower: Machine) -> None:
    """Give a follower a whole snapshot, and wait until it has installed or rejected it."""
    assert follower.node is not None
    engine = follower.node.engine
    data = made.path.read_bytes()
    chunk = SnapshotChunk(engine.state.term, made.index, made.term, "by hand", made.size, made.sha256, 0, data)
    engine._handlers[SnapshotChunk](engine.peers[leader.address], chunk)
    follower.wake()
    until(cluster, lambda: engine.snapshots._incoming is None, "the follower is done with it")


def a_snapshot_that_does_not_fit_at_first(cluster: Cluster) -> None:
    """A snapshot is sent although the connection's queue is full at first. The connection is not lost meanwhile."""
    short = [
        (state_table, "GATHER_ENTRIES", 2),
        (replication, "WINDOW_BYTES", 60_000),
        (replication, "MESSAGE_BYTES", 4000),
    ]
    with limits.patched_limits(short):
        cluster.network.capacity = 30_000
        cluster.start()
        first = wait_for_leader(cluster)
        follower = next(machine for machine in cluster.machines.values() if machine is not first)
        assert first.node is not None and follower.node is not None
        first.node.store.log_retain = 3
        way = [(first.address, follower.address)]
        cluster.network.block(way, give_up=False)
        for number in range(40):
            put(first, number, "x" * 3000)
            cluster.loop.run_until(cluster.loop.now + 0.02)
        raft = first.node.engine
        behind = follower.node.engine
        peer = raft.peers[follower.address]
        connections = behind.peers[first.address].connections
        if peer.progress.snapshot_sending is None or peer.progress.snapshot_offset:
            raise Violation(
                "scenario", f"{peer.progress.snapshot_offset} bytes of {peer.progress.snapshot_sending} went out"
            )
        cluster.network.unblock(way)
        cluster.loop.run_until(cluster.loop.now + 20, lambda: behind.state.last_applied == raft.state.last_applied)
        if behind.peers[first.address].connections != connections:
            raise Violation("scenario", "the connection was lost")
        if behind.state.last_applied != raft.state.last_applied:
            raise Violation(
                "progress", f"{follower.address} is at {behind.state.last_applied}, not {raft.state.last_applied}"
            )


def a_batch_that_overtakes(cluster: Cluster) -> None:
    """The second batch of a session reaches the log before the first one, and is not applied."""
    cluster.start()
    first = wait_for_leader(cluster)
    assert first.node is not None
    raft = first.node.engine
    machine = first.node.machine
    raft.replicated_log.append(cmd.encode(cmd.OpenSession(b"by hand")))
    session = raft.log.last_index
    for sequence in (2, 1):
        operation = cmd.Put(encode_key(f"batch {sequence}"), encode(f"batch {sequence}"))
        raft.replicated_log.append(cmd.encode(cmd.Batch(session, sequence, 0, [operation])))
    last = raft.log.last_index
    first.wake()
    until(cluster, lambda: machine.applied_index >= last, "the batches are applied")
    if list(machine.items) != ["batch 1"]:
        raise Violation("exactly once", f"batch 2 came before batch 1, and the items are {list(machine.items)}")


def a_voter_counts_once(cluster: Cluster) -> None:
    """A vote that arrives several times counts once."""
    cluster.network.filter = lambda sender, receiver, message: not isinstance(message, VoteReply)
    cluster.start()
    machine = next(iter(cluster.machines.values()))
    assert machine.node is not None
    engine = machine.node.engine
    cluster.loop.run_until(0.2)
    engine.elections._become_candidate(transfer=False)
    voter = next(iter(engine.peers.values()))
    for _ in range(len(cluster.machines)):
        engine._handlers[VoteReply](voter, VoteReply(engine.state.term, True, False, engine.state.term))
    if engine.state.role is Role.LEADER:
        raise Violation("votes", f"{machine.address} leads by the vote of {voter.address} alone")


def a_leader_counts_what_it_has_stored(cluster: Cluster) -> None:
    """The leader counts itself towards a majority only once the entry is on its own disk."""
    cluster.start()
    first = wait_for_leader(cluster)
    assert first.node is not None
    raft = first.node.engine
    raft.replicated_log.append(cmd.NO_OP)  # only in memory, as if its disk were slower than a follower's
    index = raft.log.last_index
    next(iter(raft.peers.values())).progress.match_index = index
    raft.replication.advance_commit_index()
    if raft.state.commit_index >= index:
        raise Violation("commit", f"{first.address} takes {index} as committed, which only one node has on disk")


def figure_8(cluster: Cluster) -> None:
    """An entry of an earlier term is not committed when a majority has it, because another leader may still replace
    it."""
    with limits.patched_limits([(replication, "MESSAGE_BYTES", 1)]):
        _figure_8(cluster)


def _figure_8(cluster: Cluster) -> None:
    network = cluster.network
    cluster.start()
    first = wait_for_leader(cluster)

    def only_old_entries(sender: str, receiver: str, message: Message) -> bool:
        return not isinstance(message, AppendEntries) or all(entry.term < message.term for entry in message.entries)

    network.filter = only_old_entries  # (a) a leader writes an entry that nobody else gets
    put(first, 1)
    cluster.loop.run_until(cluster.loop.now + 0.05)
    first.crash()
    until(cluster, lambda: leader(cluster) is not None, "(b) the second leader")
    second = leader(cluster)
    assert second is not None
    cluster.loop.run_until(cluster.loop.now + 0.05)
    second.crash()
    third = next(m for m in cluster.machines.values() if m is not first and m is not second)
    first.start()  # (c) the first leads again, and sends its old entry to a majority
    until(cluster, lambda: leader(cluster) is first, "(c) the first leads again")
    until(
        cluster,
        lambda: disk_of(third).shadow.last_index() >= disk_of(first).shadow.last_index() - 1,
        "(c) the old entry goes out",
    )
    cluster.loop.run_until(cluster.loop.now + 0.5)
    first.crash()
    second.start()  # (d) the second has a later entry at the same index
    until(cluster, lambda: leader(cluster) is second, "(d) the second leads again")
    network.filter = None
    first.start()
    wait_for_leader(cluster)


def a_late_acknowledgement(cluster: Cluster) -> None:
    """An acknowledgement arrives after its receiver was deposed, replaced the entry and was elected again. It doesn't
    count."""
    network = cluster.network
    cluster.start()
    first = wait_for_leader(cluster)
    assert first.node is not None
    others = [m for m in cluster.machines.values() if m is not first]
    slow, second, third, *_ = others

    def to(*allowed: Machine) -> Callable[[str, str, Message], bool]:
        names = [machine.address for machine in allowed]
        return lambda sender, receiver, message: (
            sender != first.address or receiver in names or not (isinstance(message, AppendEntries) and message.entries)
        )

    network.filter = to(slow)
    network.block([(slow.address, first.address)], give_up=False)
    before = first.node.engine.log.last_index
    put(first, 1)  # opens the session
    cluster.loop.run_until(cluster.loop.now + 0.05)
    first.node.engine.replicated_log.append(cmd.NO_OP)
    until(cluster, lambda: disk_of(slow).shadow.last_index() >= before + 2, "the slow one has the entries")
    cluster.loop.run_until(cluster.loop.now + 0.05)
    slow.pause()
    first.pause()
    network.filter = None
    until(cluster, lambda: leader(cluster) is not None, "another leader")
    second_leader = leader(cluster)
    assert second_leader is not None and second_leader.node is not None
    cluster.loop.run_until(cluster.loop.now + 0.5)
    first.resume()
    term = second_leader.node.engine.state.term
    until(cluster, lambda: disk_of(first).shadow.holds(before + 1, term), "the first takes the new entry")
    cluster.loop.run_until(cluster.loop.now + 0.3)
    network.filter = to(second if second is not second_leader else third)
    second_leader.node.engine.transfer.begin(first.address)
    second_leader.wake()
    until(cluster, lambda: leader(cluster) is first, "the first leads again")
    cluster.loop.run_until(cluster.loop.now + 0.1)
    network.unblock([(slow.address, first.address)])
    cluster.loop.run_until(cluster.loop.now + 0.35)
    network.filter = None
    slow.resume()
    wait_for_leader(cluster)


def _fail_to_compare(present: bytes, expected: bytes) -> bool:
    raise LookupError("something is missing on this machine")


def a_node_of_other_settings(cluster: Cluster) -> None:
    """If only one node can't apply an entry, it stops without giving a different answer. It catches up when it is
    started again with the right settings."""
    cluster.start()
    first = wait_for_leader(cluster)
    odd = next(machine for machine in cluster.machines.values() if machine is not first)
    assert first.node is not None and odd.node is not None
    odd.differs = True
    odd.node.machine._equal = _fail_to_compare
    key = encode_key("key")
    longer = b"\xd9\x01a"  # the same text, encoded differently
    writes = [
        Write(cmd.Put(key, encode("a")), 100, lambda: None),
        Write(cmd.CompareAndSet(key, longer, encode("b")), 100, lambda: None),
    ]
    for write in writes:
        first.node.proposals.submit(write)
    until(cluster, lambda: writes[-1].result is True, "the others apply it")
    until(cluster, lambda: odd.node is None, "it stops")
    odd.differs = False
    odd.start()
    wait_for_leader(cluster)
    assert odd.node is not None
    until(cluster, lambda: odd.node is not None and decode(odd.node.machine.items["key"].value) == "b", "it is back")
