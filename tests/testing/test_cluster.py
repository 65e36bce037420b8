"""`replidict.testing`: what a call does to the cluster has happened when it returns."""

import os
import re
import socket
import subprocess
import sys
import threading
import tomllib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from replidict import (
    ClosedError,
    LeaseLost,
    LockLost,
    NotCommitted,
    OutcomeUnknown,
    ReadTimeout,
    ReplidictError,
    Transaction,
    TransactionConflict,
)
from replidict.api.for_adapters.writes import set_if_present
from replidict.fsm import commands as cmd
from replidict.local_copy.proposals import Write
from replidict.testing import Cluster, fail_next, steal_lock
from replidict.testing.cluster import free_addresses
from tests.support.clusters import wait_for_leader, wait_until
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of
from tests.support.pages import python_blocks

pytestmark = pytest.mark.slow

USER_TESTS = Path(__file__).with_name("user_tests.py")
PAGE = (Path(__file__).parents[2] / "docs/guides/testing.md").read_text()


@pytest.fixture
def c() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


def leader_and_others(c: Cluster) -> tuple[int, list[int]]:
    leader = c.leader()
    assert leader is not None
    return leader, [i for i in range(len(c)) if i != leader]


def test_the_tests_of_a_user_pass(tmp_path: Path) -> None:
    """A user's tests, and those in docs/guides/testing.md, pass in a directory of their own, with pytest-xdist and the
    fixtures of the plugin, and leave no file, thread or descriptor behind."""
    here = tmp_path / "project"
    temporary = tmp_path / "temporary"
    here.mkdir()
    temporary.mkdir()
    blocks = [block.source for block in python_blocks(PAGE) if "def test_" in block.source]
    (here / "test_shop.py").write_text("\n".join([USER_TESTS.read_text(), *blocks]))
    command = [sys.executable, "-m", "pytest", "-q", "-n2", "-Werror", "-pno:cacheprovider", "--rootdir", str(here)]
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST", "PYTHONWARN"))}
    ran = subprocess.run(
        [*command, "--basetemp", str(tmp_path / "base"), "test_shop.py"],
        cwd=here,
        env={**kept, "TMPDIR": str(temporary), "PYTHONDONTWRITEBYTECODE": "1"},
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert re.search(r"^6 passed", ran.stdout, re.MULTILINE), ran.stdout + ran.stderr
    assert ran.returncode == 0
    assert os.listdir(here) == ["test_shop.py"]
    assert os.listdir(temporary) == []


def test_nodes_are_numbered(c: Cluster) -> None:
    """A cluster is a sequence with one dict for each node, and knows which node leads."""
    assert len(c) == 3
    assert list(c) == [c[0], c[1], c[2]]
    wait_for_leader(c, 10)
    leader, _ = leader_and_others(c)
    assert c[leader].status().is_leader
    assert f"3 nodes, leader: {leader}" in repr(c)


def test_a_killed_node_keeps_its_leases(c: Cluster) -> None:
    """If a node is killed, its dict is closed, and its leases last until they expire. A restarted node has a new dict,
    which includes later writes."""
    _, (follower, other) = leader_and_others(c)
    killed_dict = c[follower]
    lock = killed_dict.lock("x", ttl=60)
    assert lock.acquire()
    lease = killed_dict.lease(ttl=60)
    killed_dict.set("leased", 1, lease=lease)
    c.kill(follower)
    with pytest.raises(ClosedError):
        killed_dict["k"]
    with pytest.raises(ValueError, match="restart"):
        c.kill(follower)
    assert len(c[other].locks()) == 1 and "leased" in c[other]
    c[other]["k"] = 1
    c.restart(follower)
    assert c[follower] is not killed_dict
    assert c[follower]["k"] == 1
    with pytest.raises(ValueError, match="kill"):
        c.restart(follower)

    # A node whose dict was closed can be restarted, too.
    c[follower].close()
    c.restart(follower)
    assert c[follower]["k"] == 1

    # The lock and the lease end after their ttl.
    c.clock.advance(61)
    assert c[follower].locks() == () and "leased" not in c[follower]
    with pytest.raises(LeaseLost):
        lease.check()


def test_a_cut_network_lets_nothing_through(c: Cluster) -> None:
    """A node that is cut off from the majority has no leader and accepts no writes, while the others go on. Each call
    to `partition` replaces the last partition, and after `heal` all nodes are equal."""
    old_leader, others = leader_and_others(c)
    c.partition({old_leader}, set(others))
    assert c.leader() in others
    with pytest.raises((NotCommitted, OutcomeUnknown)):
        c[old_leader].set("lost", 1, timeout=0.05)
    with pytest.raises(ReadTimeout):
        c[old_leader].barrier(timeout=0.05)
    c[others[0]]["k"] = 1
    assert "k" not in c[old_leader]
    assert c[old_leader].status().connected == ()

    # Now the old leader is in the majority, and the node that is not listed is alone.
    c.partition([old_leader, others[0]])
    assert c.leader() in (old_leader, others[0])
    assert c[old_leader]["k"] == 1
    assert c[others[1]].status().connected == ()

    # Without arguments, every node is alone.
    c.partition()
    assert c.leader() is None
    c.heal()
    assert c.leader() is not None
    assert c[0] == c[1] == c[2]

    # A node can't be in two groups, and must exist.
    for wrong in (({0}, {0, 1}), ({3},)):
        with pytest.raises(ValueError, match="node"):
            c.partition(*wrong)


def test_a_paused_node_stands_still(c: Cluster) -> None:
    """While a node is paused, the others have another leader, and its own dict still answers plain reads. Its clock
    stands still, so it does not notice before `resume` that it has lost a lock."""
    old_leader, others = leader_and_others(c)
    c[old_leader]["k"] = 1
    lock = c[old_leader].lock("x", ttl=10)
    assert lock.acquire()
    held = lock.held
    assert held is not None
    c.pause(old_leader)
    with pytest.raises(ValueError, match="paused"):
        c.pause(old_leader)
    assert c.leader() in others
    c[others[0]]["k"] = 2
    c.clock.advance(11)
    assert c[old_leader]["k"] == 1
    held.check()
    with c[others[0]].lock("x") as later:
        assert later.token > held.token
        c.resume(old_leader)
        with pytest.raises(LockLost):
            held.check()
        assert c[old_leader]["k"] == 2
    with pytest.raises(ValueError, match="paused"):
        c.resume(old_leader)

    # A paused node can be killed and restarted.
    c.pause(old_leader)
    c.kill(old_leader)
    c.restart(old_leader)
    assert c[old_leader]["k"] == 2
    c.pause(old_leader)  # the cluster can be closed with a paused node


def test_time_passes_at_once(c: Cluster) -> None:
    """After `clock.advance`, all nodes have removed the keys and leases that expire in that time. Other keys have that
    much less time left, and no election takes place."""
    wait_for_leader(c, 10)  # longer than a pause of a busy machine, and shorter than the time that is skipped
    d = c[0]
    d.barrier(timeout=60)
    term = d.status().term
    leases = [c[i].lease(ttl=200) for i in range(3)]
    d.set("leased", 1, lease=leases[1])
    d.set("short", 1, ttl=150)
    d.set("long", 1, ttl=1000)
    c[2].barrier()
    watch = c[2].watch()
    c.clock.advance(140)
    assert set(d) == {"leased", "short", "long"}
    c.clock.advance(10)
    assert all(set(each) == {"leased", "long"} for each in c)
    for lease in leases:
        lease.check()  # it was renewed when the clock stood at 140
    c.clock.advance(210)
    assert all(set(each) == {"long"} for each in c)
    assert all(lease.lost.is_set() for lease in leases)
    assert 600 < (c[1].ttl("long") or 0) < 650
    changes = [watch.next(timeout=60), watch.next(timeout=60)]
    assert [[(e.kind, e.key) for e in change.events] for change in changes if change] == [
        [("expire", "short")],
        [("expire", "leased")],
    ]
    watch.close()
    assert d.status().term == term
    for wrong in (-1, float("nan"), float("inf"), "1", True):
        with pytest.raises(ValueError, match="seconds="):
            c.clock.advance(wrong)  # type: ignore[arg-type]


def test_a_node_that_is_cut_off_loses_its_lease_too(c: Cluster) -> None:
    """`clock.advance` also moves the clock of a node that is cut off from the others, so its lease is lost after its
    ttl."""
    # A node that `partition` doesn't list, here node 2, is cut off. It is reconnected to get its lease.
    c.partition({0, 1})
    c.heal()
    lease = c[2].lease(ttl=10)
    c.partition({0, 1})
    c.clock.advance(5)
    lease.check()
    c.clock.advance(5)
    assert lease.lost.is_set()


def test_calls_run_out_of_time_at_once(c: Cluster) -> None:
    """Writes, linearizable reads, locks and watches that are waiting give up when the clock is advanced past their
    timeout, and not before."""
    c.partition()
    d = c[0]
    watch = d.watch()
    calls: list[Callable[[], object]] = [
        lambda: d.set("k", 1, timeout=500),
        lambda: d.barrier(timeout=500),
        lambda: d.lock("x").acquire(timeout=500),
        lambda: watch.next(timeout=500),
    ]
    # A call's timeout has begun once its thread has tried to acquire the lock on which it waits.
    locks = {}

    def wait(lock: threading.Lock, blocking: bool, timeout: float) -> bool:
        observed = Mock(wraps=lock)
        locks[threading.get_ident()] = observed
        return c.clock.wait(observed, blocking, timeout)

    assert copy_of(d).wait == c.clock.wait
    copy_of(d).wait = wait
    with ThreadPoolExecutor(4) as pool:
        done = [pool.submit(each) for each in calls]
        wait_until(lambda: sum(lock.acquire.called for lock in locks.copy().values()) == 4, "they wait")
        c.clock.advance(400)
        assert not any(each.done() for each in done)
        c.clock.advance(200)
        assert isinstance(done[0].exception(60), NotCommitted)
        assert isinstance(done[1].exception(60), ReadTimeout)
        assert done[2].result(60) is False
        assert done[3].result(60) is None
    watch.close()


def test_a_transaction_that_conflicts_runs_out_of_time(c: Cluster) -> None:
    """The time by which a test advances the clock counts towards the timeout of `transact`: two attempts of 300 seconds
    exceed a timeout of 500."""

    def body(t: Transaction[str, int]) -> None:
        t["n"] = t.get("n", 0) + 1
        write_concurrently(c[0].set, "n", 0)
        c.clock.advance(300)

    with pytest.raises(TransactionConflict, match="all 2 attempts"):
        c[0].transact(body, attempts=9, timeout=500)


def test_the_next_write_fails(c: Cluster) -> None:
    """`fail_next` lets one write fail, with `NotCommitted` or with `OutcomeUnknown`, and then the write is applied or
    not, as requested. Leases and locks are not affected."""
    c.fail_next(NotCommitted)
    with c[1].lock("x"), c[2].lease():
        with pytest.raises(NotCommitted, match="fail_next"):
            c[0]["k"] = 1
        c[1]["k"] = 2

    # With `node=2`, only that node's write fails, and with `applied=True` it takes effect anyway.
    c.fail_next(OutcomeUnknown, applied=True, node=2)
    c[1]["k"] = 3
    with pytest.raises(OutcomeUnknown):
        c[2].increment("k")
    assert c[2]["k"] == 4

    # Without `applied`, the write has no effect: "k" is still 4 before the transaction adds 1.
    fail_next(c[0], OutcomeUnknown("by lightning"))
    assert isinstance(c[0].submit("k", 5).exception(), OutcomeUnknown)
    c[0].barrier()
    with c[0].transaction() as t:
        t["k"] = t["k"] + 1
    assert c[0].get("k", linearizable=True) == 5

    # Transactions can be made to fail, too.
    for failure in (NotCommitted, OutcomeUnknown):
        fail_next(c[0], failure)
        with pytest.raises(failure), c[0].transaction() as t:
            t["k"] = 0
        assert c[0].get("k", linearizable=True) == 5

    # Other errors are refused, and so is a `NotCommitted` that would be applied.
    for error, applied in ((NotCommitted, True), (ValueError, False), (LookupError(), False)):
        with pytest.raises(ValueError, match=r"applied=|error="):
            fail_next(c[0], error, applied=applied)  # type: ignore[arg-type]


def test_a_failed_write_is_applied_with_the_operation_before_it(c: Cluster) -> None:
    """The write may depend on that operation, as the save of a Django session does."""
    fail_next(c[0], OutcomeUnknown, applied=True)
    with pytest.raises(OutcomeUnknown):
        set_if_present(c[0], "session/absent", 1, None, None)
    assert "session/absent" not in c[0]


def test_taking_a_job_is_no_write(c: Cluster) -> None:
    """`fail_next` skips `Queue.get` and giving a job back. It makes `Job.done` fail, which is a write."""
    jobs = c[0].queue("jobs/")
    jobs.put("work")
    fail_next(c[0], NotCommitted)
    with pytest.raises(ZeroDivisionError), jobs.get():
        raise ZeroDivisionError
    jobs.get(timeout=10).give_back()
    with pytest.raises(NotCommitted, match="fail_next"):
        jobs.get(timeout=10).done()


def test_a_lock_is_stolen(c: Cluster) -> None:
    """`steal_lock` takes a lock from all its holders at once, and returns how many there were."""
    shared = [c[i].lock("x", shared=True) for i in range(2)]
    assert all(lock.acquire() for lock in shared)
    assert c.steal_lock("x") == 2
    for lock in shared:
        assert lock.held is None or lock.held.lost.is_set()
        with pytest.raises(LockLost):
            lock.release()
    assert steal_lock(c[0], "x") == 0
    with pytest.raises(LockLost), c[1].lock("y"):
        assert steal_lock(c[0].aio, "y") == 1
    c.partition()
    with pytest.raises(ReplidictError, match="no leader"):
        c.steal_lock("x")


def test_one_node_is_a_cluster_too() -> None:
    """A `Cluster` can have a single node, whose port stays reserved while it is down. An invalid number of nodes is
    refused."""
    with Cluster(1) as c:
        assert c.leader() == 0
        c[0].set("k", 1, ttl=5)
        c[0]["permanent"] = 1
        c.clock.advance(6)
        assert set(c[0]) == {"permanent"}
        host, port = str(c[0].status().address).split(":")
        c.kill(0)
        assert c.leader() is None
        with socket.socket() as other, pytest.raises(OSError):
            other.bind((host, int(port)))
        c.restart(0)
        assert set(c[0]) == {"permanent"}
    assert c.leader() is None
    for wrong in (0, -1, 1.5, True):
        with pytest.raises(ValueError, match="n="):
            Cluster(wrong)  # type: ignore[arg-type]


def test_other_ports_are_tried_if_one_is_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    """If another process takes a port before the node is started, the cluster tries other ports."""
    from replidict.testing import cluster

    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        answers = [[*cluster.free_addresses(2), f"127.0.0.1:{taken.getsockname()[1]}"], cluster.free_addresses(3)]
        monkeypatch.setattr(cluster, "free_addresses", lambda count: answers.pop(0))
        with Cluster(3) as c:
            assert c.leader() is not None
    assert answers == []


def test_a_cluster_runs_inside_its_block() -> None:
    """A cluster can be used only inside its `with` block, and the error says so."""
    cluster = Cluster()
    with pytest.raises(RuntimeError, match="with Cluster"):
        _ = cluster[0]
    with pytest.raises(RuntimeError, match="with Cluster"):
        cluster.kill(0)
    with cluster:
        pass
    with pytest.raises(RuntimeError, match="with Cluster"):
        _ = cluster[0]


def test_the_plugin_loads_nothing_of_the_package() -> None:
    """The pytest plugin does not import the package, because pytest loads the plugin even if no test uses it."""
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    plugin = project["entry-points"]["pytest11"]["replidict"]
    program = f"import sys, {plugin}; print([each for each in sys.modules if each.startswith('replidict')])"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"


def test_a_port_is_not_given_out_twice_before_its_node_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    """`free_addresses` returns no port twice, neither within one process nor to different workers of pytest-xdist."""
    monkeypatch.setenv("PYTEST_XDIST_WORKER_COUNT", "2")
    found = []
    for worker in ("gw0", "gw1"):
        monkeypatch.setenv("PYTEST_XDIST_WORKER", worker)
        found += [free_addresses(1, range(14_000, 14_200))[0] for _ in range(50)]
    assert len(set(found)) == 100


def test_only_a_write_uses_up_a_failure():
    """Only a program's write triggers `fail_next`. Closing another node, or renewing the leases of a token, doesn't use
    it up."""
    with Cluster(3) as cluster:
        writer = cluster.leader()
        other = cluster[(writer + 1) % 3]
        other.increment("visits")
        cluster.fail_next(NotCommitted)
        # Submit the command with which a node renews leases for a client that has a token.
        copy_of(other).proposals.submit(Write(cmd.AsToken("id", cmd.RenewLeases([])), 1, lambda: None))
        other.close()
        with pytest.raises(NotCommitted, match="fail_next"):
            cluster[writer]["key"] = 1
