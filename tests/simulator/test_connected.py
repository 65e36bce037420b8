"""Connected processes keep their promises while their nodes and the leader are killed, paused and partitioned."""

import random
from collections import Counter
from contextlib import contextmanager
from functools import partial
from itertools import count

import pytest

from replidict.client.network_link import SEARCH_FOR
from replidict.errors import StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.calls import is_recent
from replidict.local_copy.proposals import Write
from replidict.local_copy.watch_history import Interest
from replidict.messages import copy_messages as msg
from replidict.messages.peer_messages import TransferTo
from replidict.node.serving import connected_processes
from replidict.options import Options
from replidict.runtime.logging_thread import LogThrottle
from tests.simulator.__main__ import show
from tests.simulator.clients import History, Told, Workload
from tests.simulator.connected import (
    FULL_FRAMES,
    ConnectedProcess,
    Listeners,
    both_ways,
    connected,
    finds,
    hold_lock,
    wait,
)
from tests.simulator.connected_users import COPIES, User
from tests.simulator.run_under_faults import check_client_history, new_cluster, simulate
from tests.simulator.scenarios.basics import leader, put, until, wait_for_leader
from tests.simulator.scenarios.connected import put_through

FAULTS = (
    "kill",
    "power cut",
    "restart",
    "pause",
    "cut off from peers",
    "cut off from all",
    "cut off from clients",
    "deaf",
)


@contextmanager
def started(seed=1, nodes=3, **options):
    """Yield a cluster that has a leader, and its `Listeners`."""
    with new_cluster(seed, nodes, Options(**options)) as cluster:
        listeners = Listeners(cluster)
        cluster.start()
        wait_for_leader(cluster)
        yield cluster, listeners


def inject(cluster, machine, fault, clients):
    """Begin a fault, and return the function that ends it."""
    if fault in ("kill", "power cut"):
        machine.crash(silently=fault == "power cut")
        return machine.start
    if fault == "restart":
        machine.close()
        return machine.start
    if fault == "pause":
        machine.pause()
        return machine.resume
    peers = list(cluster.machines)
    directions = {
        "cut off from peers": both_ways(machine.address, peers),
        "cut off from all": both_ways(machine.address, peers + clients),
        "cut off from clients": both_ways(machine.address, clients),
        "deaf": [(other, machine.address) for other in peers + clients if other != machine.address],
    }[fault]
    cluster.network.block(directions)
    return partial(cluster.network.unblock, directions)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(4))
def test_a_failover_costs_nothing(seed):
    """Nodes are killed, paused and partitioned, while a majority stays reachable through another node. For connected
    processes with every kind of copy, no call fails, locks are kept, and watches continue.
    """
    rng = random.Random(seed)
    nodes = (3, 5)[seed % 2]
    short_log = seed % 3 == 2
    with started(seed, nodes, log_retain=5 if short_log else 20_000) as (cluster, listeners):
        machines = list(cluster.machines.values())
        history = History()
        for machine in machines:
            machine.set_rate(rng.uniform(0.96, 1.04))
        copies = [*COPIES.values()] * 2
        processes = [
            ConnectedProcess(listeners, f"c{number}", [rng.choice(machines).address], rate=rate, copy=copy)
            for number, (rate, copy) in enumerate(zip((0.96, 1.04, 1.04, 1.0), copies[seed % 3 :], strict=False))
        ]
        # All processes but one hold a lock and watch keys. The last one is sometimes paused.
        *holders, sleeper = processes
        users = [User(process, Workload(pause=0.4, timeout=(60.0, 60.0)), history) for process in processes]
        until(cluster, lambda: all(process.node for process in processes), "all have their copy")
        interests = Interest(), Interest(prefix="c"), Interest(prefix="never written")
        watches = [user.keep_watching(each) for user in users[:-1] for each in rng.sample(interests, 2)]
        locks = [hold_lock(cluster, process) for process in holders]

        # Each fault hits the node of a lock holder or the leader, or both in a cluster of five.
        for fault in rng.sample(FAULTS, len(FAULTS)):
            victims = [cluster.machines[rng.choice(holders).link.address], leader(cluster) or machines[0]]
            victims = list(dict.fromkeys(victims)) if nodes == 5 else [rng.choices(victims, (2, 1))[0]]
            ends = [inject(cluster, victim, fault, [each.name for each in processes]) for victim in victims]
            sleeper.paused = rng.random() < 0.3
            wait(cluster, rng.choice((rng.uniform(0.1, 3.0), 11.0)))
            for end in [*ends, sleeper.resume]:
                end()
            wait(cluster, rng.uniform(2.0, 4.0))
            for process, request in zip(holders, locks, strict=True):
                process.copy.locks.check(request)

        # Check the calls: all have succeeded, and their history is valid.
        for user in users:
            user.stop()
        for user in users:
            user.settle()
        check_client_history(cluster, history)
        assert history.told == Told(done=history.told.done, reads=history.told.reads) and history.told.done > 100
        assert short_log or not any(watch.losses for watch in watches)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("seed", [2, 8])
def test_promises_under_all_faults(seed):
    """Under all faults, connected processes get linearizable results, each write is applied once, a lock has one
    holder, watches have no gaps, and copied and uncopied keys change in one order.
    """
    result = simulate(seed, connected=True, seconds=30)
    assert result.violation is None, show(result, 100)
    assert result.counts["writes"] and result.counts["queries"] and result.counts["watched"]


@pytest.mark.usefixtures("any_copy")
def test_reports_that_have_waited_do_not_look_fresh():
    """After a pause of 20 seconds, a process finds old reports from its node in its buffer. They neither make its copy
    count as fresh, nor set its cluster clock back.
    """
    with started() as (cluster, listeners):
        first = wait_for_leader(cluster)
        process = connected(listeners, first.address)
        wait(cluster, 2.0)
        assert is_recent(process.copy, 2.0)
        until(cluster, lambda: process.link.connection.unread > 0, "it has sent something")
        process.paused = True
        wait(cluster, 20.0)
        process.resume()
        wait(cluster, 0.0002)
        assert not is_recent(process.copy, 15.0)
        assert 0 <= process.copy.cluster_clock.now() - first.node.cluster_clock.now() < 50
        wait(cluster, 2.0)
        assert is_recent(process.copy, 2.0)
        assert process.link.address == first.address


@pytest.mark.usefixtures("any_copy")
def test_a_node_that_is_behind_does_not_take_the_copy_back():
    """A process that fails over to a lagging node keeps what it has, and continues when that node has caught up."""
    with started() as (cluster, listeners):
        first = wait_for_leader(cluster)
        behind, other = (each for each in cluster.machines.values() if each is not first)
        process = connected(listeners, first.address)
        heal = inject(cluster, behind, "cut off from peers", [])
        put(first, 1, key="k")
        wait(cluster, 0.5)
        assert finds(process, "k")
        cluster.network.block(both_ways("client", [first.address, other.address]))
        until(cluster, lambda: process.link.address == behind.address, "it uses the lagging node")
        wait(cluster, 3.0)
        assert behind.node.machine.find("k") is None
        cluster.loop.after(2.0, heal)  # a process without a copy gets no answer until then
        assert finds(process, "k")
        put(first, 2, key="later")
        wait(cluster, 5.0)
        assert finds(process, "later")


@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("any_copy")
def test_a_distant_majority_beats_a_nearby_node_without_a_leader():
    """A process leaves a nearby node that has no leader for a distant one that has, although the nearby node always
    answers first.
    """
    with started() as (cluster, listeners):
        nearby, *distant = cluster.machines.values()
        process = connected(listeners, nearby.address)
        cluster.network.slow |= dict.fromkeys(both_ways("client", [each.address for each in distant]), 0.6)
        inject(cluster, nearby, "cut off from peers", [])
        link = process.link
        until(cluster, lambda: link.address != nearby.address and link.route() is not None, "it has a leader again")


@pytest.mark.slow
def test_a_stopped_process_costs_little_and_delays_no_write():
    """The node queues a bounded amount for a process that reads nothing. The process catches up when it resumes."""
    with started(log_retain=5) as (cluster, listeners):
        first = wait_for_leader(cluster)
        process = connected(listeners, first.address)
        process.paused = True
        for number in range(300):
            put(first, number, key=f"k{number}")
            until(cluster, lambda: len(first.node.machine.items) > number, "it is applied", seconds=0.1)  # noqa: B023
        [end] = listeners.ends[first.address]
        assert end.unread == FULL_FRAMES
        process.resume()
        until(cluster, lambda: len(process.copy.machine.items) == 300, "it has caught up")


@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("any_copy")
def test_a_full_node_passes_processes_on(monkeypatch):
    """A node takes a limited number of processes. Further ones use another member, or are told why they can't."""
    monkeypatch.setattr(connected_processes, "CONNECTED_MAX", 1)
    with started() as (cluster, listeners):
        one, two, _ = cluster.machines
        processes = [ConnectedProcess(listeners, f"c{number}", [one, two]) for number in range(3)]
        wait(cluster, 3.0)
        assert sorted(each.link.address for each in processes if each.link.accepted) == [one, two]
        [refused] = [each for each in processes if not each.link.accepted]
        assert "has 1 connected processes, its maximum" in str(refused.copy.copy_timeout(3.0))


@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("any_copy")
def test_a_node_without_processes_does_no_work_for_them():
    """A node runs its `after_step` hook for connected processes only while it has any."""
    with started() as (cluster, listeners):
        first = wait_for_leader(cluster)
        process = connected(listeners, first.address)
        assert first.node.after_step
        process.copy.stop(StorageError("closed"))
        until(cluster, lambda: not first.node.after_step, "the node has stopped serving processes")


def test_the_first_process_of_a_node_gets_a_current_status():
    """The first process that connects to a node gets a current status, both if the node has never made one (first
    round) and if it only has one from before the last write (second round).
    """
    with started() as (cluster, listeners):
        first = wait_for_leader(cluster)
        for number in range(2):
            process = ConnectedProcess(listeners, f"c{number}", [first.address], copy=())
            until(cluster, lambda link=process.link: link.connection is not None, "it has introduced itself")
            first.pause()
            wait(cluster, 0.05)
            first.resume()
            until(cluster, lambda link=process.link: link.last_status is not None, "it has a status")
            assert process.link.last_status.status.revision == number
            process.copy.stop(StorageError("closed"))
            wait(cluster, 0.1)
            put(first, number)
            wait(cluster, 0.1)


@pytest.mark.usefixtures("any_copy")
def test_a_reused_address_does_not_stop_a_process(monkeypatch):
    """A connected process skips a node of another cluster at a member's address, and goes on waiting for its own. It
    stops only when the address that it was given leads to another cluster.
    """
    identity = connected_processes.cluster_identity
    with started() as (cluster, listeners):
        one, two, three = cluster.machines.values()
        process = connected(listeners, one.address)
        foreign = {two.node}
        monkeypatch.setattr(
            connected_processes, "cluster_identity", lambda node: "other" if node in foreign else identity(node)
        )
        one.crash()
        until(cluster, lambda: process.link.address == three.address, "it has skipped the other cluster")
        three.crash()
        wait(cluster, 10.0)
        assert process.copy.failure is None, "it was never given that address, which may mean another machine here"
        one.start()
        foreign.add(one.node)
        until(cluster, lambda: process.copy.failure is not None, "it has stopped")
        assert "another cluster" in str(process.copy.failure)


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("any_copy")
def test_processes_spread_over_the_members():
    """Sixty processes with the same list of addresses spread over all three members. When one member crashes, its
    processes spread over the other two.
    """
    with started() as (cluster, listeners):
        processes = [ConnectedProcess(listeners, f"c{number}", list(cluster.machines)) for number in range(60)]
        wait(cluster, 0.5)
        before = [each.link.address for each in processes]
        assert len(Counter(before)) == 3 and min(Counter(before).values()) >= 12
        (lost := cluster.machines[before[0]]).crash()
        wait(cluster, 1.5)
        moved = Counter(each.link.address for each, was in zip(processes, before, strict=True) if was == lost.address)
        assert len(moved) == 2 and lost.address not in moved and min(moved.values()) >= moved.total() / 4


@pytest.mark.usefixtures("any_copy")
def test_a_write_before_the_first_state_opens_one_session():
    """A write that is submitted before the process has received its copy opens only one session. A second one would
    never be closed.
    """
    with started() as (cluster, listeners):
        first = wait_for_leader(cluster)
        process = ConnectedProcess(listeners, "client", [first.address])
        process.copy.proposals.submit(write := Write(cmd.Put(encode_key("k"), encode("v")), 100, lambda: None))
        until(cluster, lambda: write.answered, "it is answered")
        wait(cluster, 1.0)
        assert len(first.node.machine.sessions) == 1


@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("any_copy")
def test_a_name_stands_for_all_its_machines():
    """If one host name resolves to five machines, of which two are switched off, all processes still
    connect quickly.
    """
    with started(nodes=5) as (cluster, listeners):
        listeners.names["dict:7000"] = list(cluster.machines)
        for machine in [each for each in cluster.machines.values() if each is not leader(cluster)][:2]:
            machine.crash(silently=True)
        processes = [ConnectedProcess(listeners, f"c{number}", ["dict:7000"]) for number in range(20)]
        until(cluster, lambda: all(each.copy.is_readable for each in processes), "all have their copy", seconds=1.2)


@pytest.mark.usefixtures("any_copy")
def test_without_a_current_node_an_old_copy_is_shown_with_a_warning(monkeypatch):
    """If no node is up to date, a new process gets an old copy after `SEARCH_FOR` seconds, and logs one warning."""
    lines = []
    monkeypatch.setattr(LogThrottle, "log", lambda self, key, now, text, *_, **__: lines.append(text))
    with started() as (cluster, listeners):
        first, *others = cluster.machines.values()
        write = put(first, 1)
        until(cluster, lambda: write.answered, "the dict has a key")
        connected(listeners, first.address, "early")
        assert not any("up to date" in line for line in lines)
        for other in others:
            other.crash(silently=True)
        wait(cluster, 3.0)
        late = ConnectedProcess(listeners, "late", [first.address])
        until(cluster, lambda: late.copy.is_readable, "it has a copy", seconds=SEARCH_FOR + 0.5)
        assert sum("has found no node that is up to date" in line for line in lines) == 1


@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("any_copy")
def test_a_long_heartbeat_interval_is_no_lag():
    """With a heartbeat of four seconds, a follower's copy always looks old, but a process stays connected to it. If the
    process is moved to another node, it returns.
    """
    with new_cluster(1, 3, Options(heartbeat=4.0, election_timeout=20.0)) as cluster:
        listeners = Listeners(cluster)
        cluster.start()
        wait(cluster, 60.0)
        first = wait_for_leader(cluster)
        follower = next(each for each in cluster.machines.values() if each is not first)
        process = connected(listeners, follower.address)
        for number in range(10):
            put(first, number)
            wait(cluster, 3.0)
        assert process.link.address == follower.address and len(listeners.ends[follower.address]) == 1
        process.run(partial(process.link.move_on, "the test says so"))
        until(cluster, lambda: process.link.address != follower.address, "it has left")
        until(cluster, lambda: process.link.address == follower.address, "it has returned", 15.0)


# -- given addresses --------------------------------------------------------------------------------------------------


def a_follower(cluster):
    return next(each for each in cluster.machines.values() if each is not leader(cluster))


def process_after_failover(cluster, listeners):
    """Return a process whose only given node has just been restarted, and that node."""
    home = a_follower(cluster)
    process = connected(listeners, home.address)
    home.crash()
    until(cluster, lambda: process.link.address != home.address and process.link.route(), "it has moved")
    home.start()
    return process, home


@pytest.mark.slow
def test_returning_to_a_restarted_node_costs_nothing():
    """When a restarted node is back, its busy processes return to it, whatever kind of copy they have. No call fails,
    locks are kept, and watches go on."""
    with started() as (cluster, listeners):
        home = a_follower(cluster)
        history = History()
        processes = [ConnectedProcess(listeners, kind, [home.address], copy=copy) for kind, copy in COPIES.items()]
        users = [User(process, Workload(pause=0.2, timeout=(2.0, 2.0)), history) for process in processes]
        until(cluster, lambda: all(process.node for process in processes), "all have their copy")
        watches = [user.keep_watching(Interest()) for user in users]
        locks = [hold_lock(cluster, process) for process in processes]

        # Restart the node, so that the processes leave it and return.
        home.close()
        wait(cluster, 2.0)
        home.start()
        until(cluster, lambda: all(each.link.address == home.address for each in processes), "all are back", 15.0)
        wait(cluster, 1.0)
        for process, request in zip(processes, locks, strict=True):
            process.copy.locks.check(request)
        assert sum(not end.dead for end in listeners.ends[home.address]) == len(processes), "no trial is left open"

        # Check the calls: all have succeeded, and their history is valid.
        for user in users:
            user.stop()
        for user in users:
            user.settle()
        check_client_history(cluster, history)
        assert history.told == Told(done=history.told.done, reads=history.told.reads) and history.told.done > 100
        assert not any(watch.losses for watch in watches)


@pytest.mark.parametrize("flaw", ["another cluster", "far behind", "slow"])
@pytest.mark.slow
@pytest.mark.usefixtures("any_copy")
def test_a_process_does_not_return_to_a_bad_node(monkeypatch, flaw):
    """A process doesn't return to its original node if that belongs to another cluster, is far behind or is slow. It
    keeps its current connection.
    """
    identity = connected_processes.cluster_identity
    with started() as (cluster, listeners):
        process, home = process_after_failover(cluster, listeners)
        if flaw == "another cluster":
            monkeypatch.setattr(
                connected_processes, "cluster_identity", lambda node: "other" if node is home.node else identity(node)
            )
        elif flaw == "far behind":
            cluster.network.bandwidth |= {(other, home.address): 10_000 for other in cluster.machines}
            put(wait_for_leader(cluster), 1, "x" * 400_000)
        else:
            cluster.network.slow[home.address, process.name] = 1.5
        connection = process.link.connection
        wait(cluster, 20.0)
        assert process.link.connection is connection and process.copy.failure is None


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("what", ["large write", "change of the members"])
@pytest.mark.usefixtures("any_copy")
def test_a_return_waits_for_what_it_would_interrupt(monkeypatch, what):
    """A process returns to its original node only after its large write or its membership change has finished."""
    # So the request for a change is never answered.
    monkeypatch.setattr(connected_processes.ConnectedProcesses, "_serve", lambda *arguments: None)
    with started() as (cluster, listeners):
        process, home = process_after_failover(cluster, listeners)
        link = process.link
        if what == "large write":
            cluster.network.bandwidth[process.name, link.address] = 20_000
            put_through(process, "large", 400_000)
        else:
            link.request(lambda number: msg.ChangeMembers(number, TransferTo(None), 60.0), lambda reply: None)
        request_number = link._number  # later requests, such as those of a partial copy, raise it
        wait(cluster, 18.0)
        assert link.address != home.address

        # Answer the request for a change. The large write ends by itself.
        link.on_reply(msg.Reply(request_number))
        until(cluster, lambda: link.address == home.address, "it has returned", 25.0)


@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("any_copy")
def test_a_process_returns_to_a_name_that_has_moved():
    """If the host name that a process was given resolves to another machine later, the process moves to
    that machine.
    """
    with started() as (cluster, listeners):
        home = a_follower(cluster)
        listeners.names["near:7000"] = [home.address]
        process = connected(listeners, "near:7000")
        home.crash()
        until(cluster, lambda: process.link.address != home.address, "it has moved")
        [third] = cluster.machines.keys() - {home.address, process.link.address}
        listeners.names["near:7000"] = [third]
        until(cluster, lambda: process.link.address == third, "it has followed the name", 15.0)


# -- sessions and eras ------------------------------------------------------------------------------------------------


@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("any_copy")
def test_an_idle_process_keeps_its_session():
    """A connected process that is idle for ten seconds makes its next write in the same session."""
    with started() as (cluster, listeners):
        first = wait_for_leader(cluster)
        process = connected(listeners, first.address)
        sessions = []
        for key in ("first", "second"):
            put_through(process, key)
            wait(cluster, 10.0)
            sessions.append([*first.node.machine.sessions])
        assert sessions[0] == sessions[1]


@pytest.mark.usefixtures("any_copy")
def test_a_process_writes_although_its_wall_clock_has_nothing_but_gaps():
    """A process can still write if its wall clock jumps by a minute with every reading, as it does if the process is
    paused all the time.
    """
    with started() as (cluster, listeners):
        process = connected(listeners, wait_for_leader(cluster).address)
        process.link._eras._wall_clock = count(step=60).__next__
        writes = [put_through(process, key, 10_000) for key in "abc"]
        until(cluster, lambda: all(write.answered and write.error is None for write in writes), "all are applied", 2.0)
