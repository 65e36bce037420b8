"""A restored or recovered node with `peers=` or `discover=` takes no write until a majority has joined it."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from starlette.testclient import TestClient

from replidict import NotCommitted, ReplicatedDict
from replidict.api.for_adapters.messaging import prefetcher_of
from replidict.http import asgi
from tests.support.clusters import QUICK, free_addresses, node_of, opener_for, wait_until
from tests.support.command import run
from tests.support.internals import copy_of
from tests.support.restores import Machines
from tests.support.wire import SECRET

WHY = "restored or recovered, and takes no write until"


@pytest.fixture(params=["peers", "discover"])
def machines(request, tmp_path):
    """Three machines, with a backup that has yet to be restored."""
    with closing(Machines(tmp_path)) as machines:
        machines.arguments = {"discover": None, "timeout": 60, request.param: machines.addresses}
        machines.create_backup()
        yield machines


def start_alone(machines):
    return machines.start(0, peers=(), discover=None)


def assert_waits(d):
    assert d.get("old", linearizable=True)
    assert not d.wait_ready(0.01)
    assert WHY in d.status().waiting_for
    with pytest.raises(NotCommitted, match=WHY):
        d.set("refused", True, timeout=0.05)


def count_voters(d):
    return sum(member.voter for member in d.members())


@pytest.mark.slow
def test_a_write_waits_for_the_second_of_three_nodes(machines):
    """Until then, the node can be read, and says why it is not ready. A restart doesn't end the wait."""
    machines.restore(0)
    assert_waits(machines.start(0))
    machines.stop(0)
    d = machines.start(0)
    assert_waits(d)
    write = d.submit("new", True)
    machines.start(1)
    write.result(60)
    assert count_voters(d) == 2
    assert d.wait_ready() and d.status().waiting_for is None
    machines.assert_one_cluster("old", "new")


@pytest.mark.slow
def test_a_recovered_node_waits_too(machines):
    """That is so even if it had peers that confirmed its writes before."""
    machines.backup.unlink()
    machines.create_cluster()
    machines.stop(0, 1, 2)
    machines.recover(0)
    assert_waits(machines.start(0))


@pytest.mark.slow
def test_two_of_five_nodes_take_no_write(machines):
    """The second node says why, too, and gets no vote, so the first can still run alone. The third ends the wait."""
    machines.addresses += free_addresses(2)
    if machines.arguments["discover"]:
        machines.arguments["voter_count"] = 5
    machines.restore(0)
    first = machines.start(0)
    assert_waits(machines.start(1, leader_priority=5))
    machines.stop(1)
    second = machines.start(1, leader_priority=5)
    assert_waits(second)
    assert count_voters(first) == 1
    write = second.submit("new", True)
    machines.start(2)
    write.result(60)
    wait_until(lambda: count_voters(second) == 3, "all three vote")
    machines.assert_one_cluster("old", "new")


def test_without_its_argument_the_node_runs_alone(machines):
    """It waits again when it gets the argument back, even if its last run has left a lease to end."""
    machines.restore(0)
    assert_waits(machines.start(0))
    machines.stop(0)
    d = start_alone(machines)
    d.set("new", True, lease=d.lease(60))
    node_of(d).leases.abandon("as if the process were killed")
    machines.stop(0)
    assert_waits(machines.start(0))


@pytest.mark.slow
@pytest.mark.parametrize("machines", ["discover"], indirect=True)
def test_a_node_that_changes_from_discover_to_peers_goes_on_waiting(machines):
    """It adds the listed nodes, as if it had had them from the start."""
    machines.restore(0)
    d = machines.start(0)
    wait_until(lambda: node_of(d).engine.state.committed_members.autopilot, "the cluster uses discover=")
    machines.stop(0)
    machines.arguments |= {"discover": None, "peers": machines.addresses}
    assert_waits(machines.start(0))
    machines.start(1)["new"] = True
    machines.assert_one_cluster("old", "new")


@pytest.mark.slow
@pytest.mark.parametrize("machines", ["discover"], indirect=True)
def test_a_node_that_joins_goes_by_the_voter_count_of_the_cluster(machines):
    """If it went by its own, it would go on waiting, and hold all writes once it leads."""
    machines.restore(0)
    d = machines.start(0)
    wait_until(lambda: node_of(d).engine.state.committed_members.autopilot, "the cluster uses discover=")
    assert machines.start(1, voter_count=5).wait_ready(20)


@pytest.mark.slow
def test_the_wait_ends_for_good(machines):
    """A cluster that has had its majority may go back to one node, with the same arguments."""
    machines.restore(0)
    d = machines.start(0)
    machines.start(1)
    assert d.wait_ready()
    d.remove_peer(machines.addresses[1])
    machines.stop(0, 1)
    machines.start(0)["new"] = True
    machines.assert_one_cluster("old", "new")


@pytest.mark.parametrize("machines", ["peers"], indirect=True)
def test_removed_members_and_read_replicas_do_not_count(machines):
    """The members can be changed during the wait, which ends if no other one wants a vote."""
    machines.restore(0)
    d = machines.start(0)
    wait_until(lambda: len(d.members()) == 3, "it has added its peers")
    d.remove_peer(machines.addresses[1])
    assert_waits(d)
    d.add_peer(machines.addresses[2], voter=False)
    assert d.wait_ready()


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("machines", ["peers", "discover"], indirect=True)
def test_no_kind_of_program_can_write(machines):
    """Each is told why, and writes as soon as a second node votes."""
    machines.arguments["secret"] = SECRET
    machines.restore(0)
    token = start_alone(machines).create_token("app", write="")
    machines.stop(0)
    d = machines.start(0)
    address = machines.addresses[0]
    with (
        opener_for(d, machines.path(0), "attached", timeout=60)() as attached,
        ReplicatedDict.connect(address, secret=SECRET, options=QUICK, timeout=60) as connected,
        ReplicatedDict.connect(address, secret=SECRET, copy=False, timeout=60) as without_copy,
        ReplicatedDict.connect(address, token=token, timeout=60) as with_token,
        TestClient(asgi(d, token=SECRET), headers={"Authorization": f"Bearer {SECRET}"}) as http,
    ):
        programs = [attached, connected, without_copy, with_token]
        for program in programs:
            assert_waits(program)
        with pytest.raises(NotCommitted, match=WHY):
            asyncio.run(d.aio.set("refused", True, timeout=0.05))
        assert not d.lock("refused").acquire(timeout=0.05)
        assert WHY in run(address, "set", "refused", "1", "--timeout", "2", REPLIDICT_SECRET=SECRET).output
        for response in (http.get("/readyz"), http.put("/kv/refused?timeout=0.05", json=1)):
            assert response.status_code == 503 and WHY in response.text
        machines.start(1)
        for number, program in enumerate(programs):
            assert program.wait_ready()
            program[f"new/{number}"] = True
    machines.assert_one_cluster("old", "new/0", "new/1", "new/2", "new/3")


async def ignore(job_or_lock):
    pass


async def until_it_has_asked(d):
    await asyncio.to_thread(wait_until, lambda: copy_of(d).locks.open, "it has asked for a job or a lock")


async def stop_a_worker(d):
    with d.queue("mails/").worker(print):
        await until_it_has_asked(d)


async def stop_an_aio_worker(d):
    async with d.aio.queue("mails/").worker(ignore):
        await until_it_has_asked(d)


async def cancel_a_worker_with_a_long_ttl(d):
    work = asyncio.create_task(d.aio.queue("mails/", ttl=600).work(ignore))
    await until_it_has_asked(d)
    work.cancel()
    with suppress(asyncio.CancelledError):
        await work


async def stop_the_consumer_of_celery(d):
    with closing(prefetcher_of(d, ttl=10, room=lambda held: 1, wake=list, priority_of=int)) as prefetcher:
        prefetcher.subscribe("mails/")
        prefetcher.step()
        await until_it_has_asked(d)


async def stop_a_candidate(d):
    candidate = d.run_as_leader("boss", print)
    await until_it_has_asked(d)
    candidate.stop()


@pytest.mark.slow
@pytest.mark.parametrize("machines", ["peers"], indirect=True)
@pytest.mark.parametrize(
    "start_and_stop",
    [stop_a_worker, stop_an_aio_worker, cancel_a_worker_with_a_long_ttl, stop_the_consumer_of_celery, stop_a_candidate],
)
def test_a_program_that_waits_for_work_stops_at_once(machines, start_and_stop):
    """The node leads, but the withdrawal of a request can't be applied. So nobody waits for it, as without a leader."""
    machines.restore(0)
    start_alone(machines).queue("mails/").put("welcome")
    machines.stop(0)
    with ThreadPoolExecutor() as thread, machines.start(0, timeout=3600) as d:
        assert_waits(d)
        thread.submit(asyncio.run, start_and_stop(d)).result(timeout=20)
        assert d.queue("mails/").scan()[0].attempts == 0
