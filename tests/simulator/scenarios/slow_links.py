"""Scenarios in which calls must succeed while a link is slow or half broken, and others in which nothing may move,
because that wouldn't help (see `scenarios`)."""

from functools import partial
from itertools import permutations

from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.locks import HELD
from replidict.local_copy.proposals import Write
from replidict.local_copy.reads import QueryRead
from replidict.messages.peer_messages import TryLinks
from replidict.messages.queries import Pairs
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.connected import both_ways, connected, hold_lock, wait
from tests.simulator.scenarios.basics import leader, put, until, wait_for_leader
from tests.simulator.scenarios.connected import put_through, start_with_listeners

MTU = 1400
SIZE = 2000
TIMEOUT = 5.0


class Programs:
    """A cluster with a program on each node, which holds a lock. `of_follower` has no copy if `copy` is empty."""

    def __init__(self, cluster: Cluster, copy: tuple[str, ...] | None = None, size: int = SIZE) -> None:
        self.cluster = cluster
        self._size = size
        listeners, self.first, self.follower = start_with_listeners(cluster)
        self.all = [
            connected(listeners, address, f"program {number}", copy=copy if machine is self.follower else None)
            for number, (address, machine) in enumerate(cluster.machines.items())
        ]
        self.of_follower = next(each for each in self.all if each.link.address == self.follower.address)
        self._locks = [hold_lock(cluster, each) for each in self.all]
        wait(cluster, 1.0)
        self._term = self.first.node.status().term
        self._connections = self._count_connections()

    def _count_connections(self) -> int:
        return sum(each.link._connections for each in self.all)

    @property
    def moves(self) -> int:
        return self._count_connections() - self._connections

    @property
    def elections(self) -> int:
        return wait_for_leader(self.cluster).node.status().term - self._term

    def submit(self, program) -> Write:
        value = f"{program.name} {self.cluster.loop.now}|".ljust(self._size)
        write = Write(cmd.Put(encode_key(program.name), encode(value)), self._size, lambda: None, None, TIMEOUT)
        program.copy.proposals.submit(write)
        return write

    def write(self, seconds: int, per_second: int = 4) -> float:
        """Let all programs write without waiting. Returns the share that succeeded in time, for the worst program."""
        succeeded = dict.fromkeys(self.all, 0)

        def judge(program, write):
            if not write.answered:
                program.copy.proposals.give_up(write)
            succeeded[program] += write.answered and write.error is None

        for _ in range(seconds * per_second):
            for program in self.all:
                self.cluster.loop.after(TIMEOUT, partial(judge, program, self.submit(program)))
            wait(self.cluster, 1 / per_second)
        wait(self.cluster, TIMEOUT)
        return min(succeeded.values()) / (seconds * per_second)

    def keep_working(self) -> None:
        if (share := self.write(12)) < 0.95:
            raise Violation("progress", f"only {share:.0%} of a program's writes succeed, despite a healthy majority")
        self.have_their_locks()

    def have_their_locks(self) -> None:
        if any(lock.state is not HELD for lock in self._locks):
            raise Violation("lock kept", "a program that could reach a majority has lost its lock")

    def are_calm(self, elections: int = 0, moves: int = 0) -> None:
        if self.elections > elections or self.moves > moves:
            raise Violation("manners", f"{self.elections} elections and {self.moves} moves, which didn't help")


def narrow_from(cluster: Cluster, address: str, rate: float) -> None:
    cluster.network.bandwidth |= {(address, other): rate for other in cluster.machines}


# -- programs move ----------------------------------------------------------------------------------------------------


def large_messages_miss_the_node(cluster: Cluster) -> None:
    """A program's first write blocks its connection, while changes keep arriving on it."""
    programs = Programs(cluster)
    cluster.network.mtu[programs.of_follower.name, programs.follower.address] = MTU
    programs.keep_working()


def a_large_upload_stalls(cluster: Cluster) -> None:
    """The same with a value that would be given much time on a slow line."""
    programs = Programs(cluster)
    cluster.network.mtu[programs.of_follower.name, programs.follower.address] = MTU
    write = put_through(programs.of_follower, "large", 400_000)
    until(cluster, lambda: write.answered, "its write is answered", TIMEOUT)


def large_messages_miss_a_follower(cluster: Cluster) -> None:
    """The follower keeps losing and finding its leader. Its program leaves, even if it doesn't write."""
    programs = Programs(cluster)
    cluster.network.mtu |= dict.fromkeys(both_ways(programs.follower.address, cluster.machines), MTU)
    put(programs.first, 1, "x" * SIZE, "news")
    link = [frozenset((programs.first.address, programs.follower.address))]
    for seconds in (1.2, 2.8, 4.4):  # the two reconnect before the follower has been without a leader for long
        cluster.loop.after(seconds, partial(cluster.network.refuse_between, link))
        cluster.loop.after(seconds + 0.001, partial(cluster.network.let_through, link))
    until(cluster, lambda: programs.of_follower.copy.machine.find("news") is not None, "it has the news", TIMEOUT)
    programs.keep_working()


def a_node_sends_slowly_to_its_program(cluster: Cluster) -> None:
    """The node is current, but the line carries less than the cluster writes."""
    programs = Programs(cluster)
    cluster.network.bandwidth[programs.follower.address, programs.of_follower.name] = 8_000
    programs.keep_working()


def a_node_sends_slowly_to_its_leader(cluster: Cluster) -> None:
    """The node answers pings at once, but the writes that it forwards queue up."""
    programs = Programs(cluster, copy=())
    narrow_from(cluster, programs.follower.address, 5_000)
    programs.keep_working()


def large_values_queue_up_for_a_program(cluster: Cluster) -> None:
    """One of them is always arriving, but the program falls further and further behind."""
    programs = Programs(cluster, size=40_000)
    cluster.network.bandwidth[programs.follower.address, programs.of_follower.name] = 120_000
    programs.write(6)  # values that share a message may pass for one transfer, which delays the move
    programs.keep_working()


def large_values_queue_up_for_a_node(cluster: Cluster) -> None:
    """The same in the other direction."""
    programs = Programs(cluster, size=40_000)
    cluster.network.bandwidth[programs.of_follower.name, programs.follower.address] = 70_000
    programs.write(6)  # until it moves, it sheds a few writes that would time out
    programs.keep_working()


def a_backlog_moves_with_its_program(cluster: Cluster) -> None:
    """Writes that have queued up behind a slow node are all sent to the next one."""
    programs = Programs(cluster, copy=())
    program = programs.of_follower
    writes = []
    narrow_from(cluster, programs.follower.address, 15_000)
    for number in range(200):
        cluster.loop.after(number / 20, lambda: writes.append(programs.submit(program)))
    until(cluster, lambda: programs.moves > 0, "it moves", 10.0)
    waiting = [write for write in writes if not write.answered]
    wait(cluster, 1.0)
    if any(write.error for write in waiting):
        raise Violation("progress", "writes were dropped as overload, although the new node is idle")


# -- leadership moves -------------------------------------------------------------------------------------------------


def the_leader_sends_slowly(cluster: Cluster) -> None:
    """Another member takes over, although the first has the higher priority."""
    programs = Programs(cluster)
    programs.first.node.engine.handover.priority = 2
    narrow_from(cluster, programs.first.address, 12_000)
    programs.keep_working()
    programs.are_calm(elections=1, moves=2 * len(programs.all))


def a_preferred_member_is_far_away(cluster: Cluster) -> None:
    """Its priority doesn't make it the leader, because it would have to hand over again."""
    programs = Programs(cluster)
    cluster.network.delay = 0.001, 0.001
    cluster.network.slow |= dict.fromkeys(both_ways(programs.follower.address, cluster.machines), 120.0)
    programs.follower.node.engine.handover.priority = 2
    wait(cluster, 15.0)
    programs.are_calm()


def the_leader_misses_one_member(cluster: Cluster) -> None:
    """The member that reaches both takes over, so that all three can write."""
    _, first, follower = start_with_listeners(cluster)
    cluster.network.block(both_ways(first.address, [follower.address]))
    write = put(follower, 1)
    until(cluster, lambda: write.answered, "its write is answered", 10.0)
    wait(cluster, 10.0)
    if leader(cluster) in (first, follower, None):
        raise Violation("progress", "the member that everybody reaches doesn't lead")


# -- nothing moves ----------------------------------------------------------------------------------------------------


def all_links_are_overloaded(cluster: Cluster) -> None:
    """The programs offer ten times what the links carry. Only the leader's links are busy, but the others are no
    better, and are seldom tried."""
    programs = Programs(cluster)
    trials = []

    def note(sender, receiver, message):
        if isinstance(message, TryLinks) and receiver == programs.follower.address:
            trials.append(message)
        return True

    cluster.network.filter = note
    cluster.network.bandwidth |= dict.fromkeys(permutations(cluster.machines, 2), 60_000)
    programs.write(12, per_second=100)
    programs.are_calm()
    programs.have_their_locks()
    if len(trials) > 5:
        raise Violation("no waste", f"{len(trials)} trials have added to the overload")


def all_members_are_far_apart(cluster: Cluster) -> None:
    """Every message between members takes 200 ms."""
    programs = Programs(cluster)
    cluster.network.delay = 0.19, 0.2
    programs.keep_working()
    programs.are_calm()


def the_followers_have_slow_disks(cluster: Cluster) -> None:
    """They answer entries late, and trials at once."""
    _, first, _ = start_with_listeners(cluster)
    wait(cluster, 1.0)
    for machine in cluster.machines.values():
        machine.slowness = 1 if machine is first else 300
    for number in range(120):
        put(first, number)
        wait(cluster, 0.55)
        if leader(cluster) is not first:
            raise Violation("manners", "the only member with a fast disk has handed over")


def one_large_value_holds_up_the_leader(cluster: Cluster) -> None:
    """The leader's line is narrow, but fast enough for everything else."""
    programs = Programs(cluster)
    narrow_from(cluster, programs.first.address, 40_000)
    put(programs.first, 1, "x" * 100_000)
    wait(cluster, 10.0)
    programs.are_calm(moves=2)


def the_leader_holds_writes_back(cluster: Cluster) -> None:
    """All links work, so the writes would wait on any node."""
    programs = Programs(cluster)
    cluster.network.filter = lambda sender, receiver, message: type(message).__name__ != "TimeoutNow"
    programs.first.node.engine.transfer.begin()
    programs.first.node.engine.transfer.extend(4.0)
    programs.keep_working()
    programs.are_calm()


def _large_value_on_own_line(cluster: Cluster, copy: tuple[str, ...] | None) -> None:
    programs = Programs(cluster, copy)
    cluster.network.bandwidth |= dict.fromkeys(both_ways(programs.of_follower.name, cluster.machines), 300_000)
    write = put_through(programs.of_follower, "large", 4_000_000)
    until(cluster, lambda: write.answered, "its write is answered", 30.0)
    programs.are_calm()
    programs.have_their_locks()


def a_large_value_goes_there_and_back(cluster: Cluster) -> None:
    """A program sends 4 MB over its own slow line, and then receives them for its copy."""
    _large_value_on_own_line(cluster, None)


def a_large_value_is_sent_without_a_copy(cluster: Cluster) -> None:
    """The node has nothing to send to such a program until the value has arrived."""
    _large_value_on_own_line(cluster, ())


def many_small_keys_cross_a_slow_line(cluster: Cluster) -> None:
    """A program gets them in many small messages, first for its copy and then as the result of a scan."""
    listeners, first, follower = start_with_listeners(cluster)
    program = connected(listeners, follower.address, copy=("k",))
    cluster.network.bandwidth |= {(address, program.name): 15_000 for address in cluster.machines}
    items = [(encode_key(f"k{number}"), encode(f"{number}|")) for number in range(4000)]
    first.node.proposals.submit(Write(cmd.Update(items), 100, lambda: None))
    until(cluster, lambda: program.copy.machine.find("k0") is not None, "it has the keys", 30.0)
    program.copy.reads.submit(scan := QueryRead(lambda: None, Pairs(None), linearizable=False))
    until(cluster, lambda: scan.answered, "its scan is answered", 30.0)
    if program.link._connections > 1:
        raise Violation("manners", f"the transfers have started over {program.link._connections - 1} times")


def a_program_has_a_slow_line_to_all(cluster: Cluster) -> None:
    """It moves less and less often. Once the line has been well for a while, it leaves a bad node promptly again."""
    programs = Programs(cluster)
    program = programs.of_follower
    cluster.network.bandwidth |= {(address, program.name): 3_000 for address in cluster.machines}
    for number in range(100):
        put(programs.first, number, "x" * 1000)
        wait(cluster, 0.25)
    programs.are_calm(moves=2)
    cluster.network.bandwidth.clear()
    wait(cluster, 30.0)
    cluster.network.mtu[program.name, program.link.address] = MTU
    programs.keep_working()
