"""The driver for tooz: the library's own tests, and what the driver promises beyond them."""

import concurrent.futures
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import tooz
from tooz import coordination
from tooz.coordination import CoordinationDriver, get_coordinator

from replidict import NotCommitted, OutcomeUnknown, ReplicatedDict
from replidict.testing import fail_next
from replidict.testing.cluster import free_addresses
from tests.contrib.foreign_suites import run_tests
from tests.support.clusters import cluster, set_timeout, wait_until
from tests.support.internals import copy_of

pytestmark = pytest.mark.slow

SKIPPED = {
    "test_timeout": "not based on timeout",
    "test_watch_join_group_disappear": "ability to destroy groups",
}

Start = Callable[..., CoordinationDriver]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start coordinators for this directory or another URL, and stop them after the test."""
    started: list[CoordinationDriver] = []

    def start(member: bytes, url: str = f"replidict://{tmp_path}/shared", **options: Any) -> CoordinationDriver:
        coordinator = get_coordinator(url, member, **options)
        coordinator.start()
        started.append(coordinator)
        return coordinator

    yield start
    for coordinator in reversed(started):
        if coordinator.is_started:
            coordinator.stop()


@pytest.fixture
def here(start: Start) -> CoordinationDriver:
    return start(b"here")


@pytest.mark.exhaustive
def test_the_tests_of_tooz(tmp_path: Path) -> None:
    """The library's tests for drivers pass, except those that don't apply to this one."""
    tests = ["--pyargs", "tooz.tests.test_coordination"]
    cases = run_tests(tmp_path, *tests, TOOZ_TEST_URL=f"replidict://{tmp_path}/data?copy=false")
    skipped = {name: why for name, why in cases if why}
    assert set(skipped) == set(SKIPPED) and all(SKIPPED[name] in skipped[name] for name in skipped), skipped
    assert len(cases) >= 83


def test_a_process_that_dies_leaves(here: CoordinationDriver, tmp_path: Path) -> None:
    """When a process is killed, its members leave immediately, and others get its leadership and its locks."""
    here.create_group(b"group").get()
    program = (
        "from tooz.coordination import get_coordinator\n"
        f"there = get_coordinator('replidict://{tmp_path}/shared', b'there')\n"
        "there.start()\n"
        "there.join_group(b'group').get()\n"
        "there.get_lock(b'lock').acquire()\n"
        "there.watch_elected_as_leader(b'group', print)\n"
        "there.run_watchers()\n"
        "input()"
    )
    other = subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    wait_until(lambda: here.get_leader(b"group").get() == b"there", "the other process leads")
    assert here.get_members(b"group").get() == {b"there"}
    lock = here.get_lock(b"lock")
    assert not lock.acquire(blocking=False)
    events: list[Any] = []
    note: Any = events.append
    here.watch_leave_group(b"group", note)
    here.watch_elected_as_leader(b"group", note)
    other.kill()
    other.communicate()
    assert lock.acquire(blocking=30) and lock.is_still_owner()  # type: ignore[arg-type]

    def has_both_events() -> bool:
        here.run_watchers()
        return {type(event) for event in events} == {coordination.MemberLeftGroup, coordination.LeaderElected}

    wait_until(has_both_events, "that member has left, and this one leads")
    assert here.get_leader(b"group").get() == b"here" and here.get_members(b"group").get() == set()


def test_capabilities_of_a_member_that_leaves(here: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a member leaves just before its capabilities are read, the error is `MemberNotJoined`."""
    here.join_group_create(b"group")
    assert here.get_member_capabilities(b"group", b"here").get() is None
    read = ReplicatedDict.__getitem__

    def leave_and_read(d: Any, key: str) -> Any:
        here.leave_group(b"group").get()
        return read(d, key)

    monkeypatch.setattr(ReplicatedDict, "__getitem__", leave_and_read)
    with pytest.raises(coordination.MemberNotJoined):
        here.get_member_capabilities(b"group", b"here").get()


def test_heartbeats_bring_members_back(here: Any) -> None:
    """A member whose lease was lost rejoins its groups with the next heartbeat, and has its capabilities again."""
    here.join_group_create(b"group", {"weight": 1})
    here.join_group_create(b"left", {})
    here.leave_group(b"left").get()
    here.update_capabilities(b"group", {"weight": 2}).get()
    assert here.heartbeat() > 0
    here._lease.revoke()
    assert here.get_members(b"group").get() == set()
    here.heartbeat()
    assert here.get_members_with_capabilities(b"group").get() == {b"here": {"weight": 2}}
    assert here.get_members(b"left").get() == set()


def test_a_heartbeat_that_failed_is_made_up_for(here: Any) -> None:
    """If a heartbeat fails midway, the next one that succeeds brings the member back into all its groups."""
    for group in (b"one", b"two"):
        here.join_group_create(group)
    here._lease.revoke()
    fail_next(here._d, NotCommitted)
    with pytest.raises(coordination.ToozConnectionError):
        here.heartbeat()
    here.heartbeat()
    for group in (b"one", b"two"):
        assert here.get_members(group).get() == {b"here"}


def test_heartbeats_restore_a_join_that_timed_out(here: Any) -> None:
    """If a member joins a group or changes its capabilities, but the call times out, a heartbeat restores them, too."""
    here.create_group(b"group").get()
    changes = [(here.join_group, {"weight": 1}), (here.update_capabilities, {"weight": 2})]
    for change, capabilities in changes:
        fail_next(here._d, OutcomeUnknown, applied=True)
        with pytest.raises(coordination.OperationTimedOut):
            change(b"group", capabilities).get()
        here._lease.revoke()
        here.heartbeat()
        assert here.get_members_with_capabilities(b"group").get() == {b"here": capabilities}


def test_a_member_that_could_not_leave_is_still_one(here: Any) -> None:
    """If leaving a group fails, the member is still in it, and rejoins it when its lease was lost."""
    here.join_group_create(b"group", {"weight": 1})
    fail_next(here._d, NotCommitted)
    with pytest.raises(coordination.ToozConnectionError):
        here.leave_group(b"group").get()
    here._lease.revoke()
    here.heartbeat()
    assert here.get_members_with_capabilities(b"group").get() == {b"here": {"weight": 1}}


def test_no_heartbeat_restores_a_member_that_leaves(here: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a member leaves a group while a heartbeat is rejoining that group, the member ends up outside it."""
    here.join_group_create(b"group")
    here._lease.revoke()
    leaving = threading.Thread(target=here.leave_group, args=(b"group",))
    set_many = here._d.set_many

    def meanwhile(*args: Any, **named: Any) -> Any:
        """Just before the heartbeat writes the memberships, give the other thread time to leave the group."""
        leaving.start()
        leaving.join(0.3)
        return set_many(*args, **named)

    monkeypatch.setattr(here._d, "set_many", meanwhile)
    here.heartbeat()
    leaving.join()
    assert here.get_members(b"group").get() == set()


def test_a_coordinator_stops_though_its_heartbeats_fail(tmp_path: Path) -> None:
    """A coordinator can be stopped after its node has stopped, although its heartbeat thread would retry for ever."""
    here: Any = get_coordinator(f"replidict://{tmp_path}/data?timeout=0.2", b"here")
    here.start(start_heart=True)
    here._d.close()
    with pytest.raises(coordination.ToozConnectionError):
        here.heartbeat()
    time.sleep(0.3)  # by now, the heartbeat thread is retrying
    stopping = threading.Thread(target=here.stop, daemon=True)
    stopping.start()
    stopping.join(10)
    assert not stopping.is_alive() and not here.heart.is_alive()
    with pytest.raises(coordination.ToozConnectionError):
        here.heartbeat()


def test_a_coordinator_stops_without_a_majority(tmp_path: Path) -> None:
    """Its heartbeat thread is waiting for a new lease. The test hangs if `stop` waits for that."""
    with cluster(tmp_path, 2) as (node, other):
        here: Any = get_coordinator(f"replidict://?connect={node.status().address}&timeout=1", b"here")
        here.start(start_heart=True)
        set_timeout(here._d, 36_000)
        other.close()
        wait_until(lambda: here._lease.lost.is_set() and copy_of(here._d).leases.held, "it asks for a new lease")
        here.stop()
        assert not here.heart.is_alive()


def test_names_are_any_bytes(start: Start) -> None:
    """Groups, members and locks can have any bytes as names, and none is confused with another."""
    here = start(b"a/b\xff")
    there = start(b"%2F")
    for group in (b"g", b"g/a", b"g%2Fa", b"\x00\xff/", "grün".encode()):
        here.create_group(group).get()
        here.join_group(group).get()
        there.join_group(group).get()
        assert here.get_members(group).get() == {b"a/b\xff", b"%2F"}
        there.leave_group(group).get()
    assert len(here.get_groups().get()) == 5
    assert here.get_lock(b"l/1").acquire(blocking=False) and there.get_lock(b"l").acquire(blocking=False)
    assert not there.get_lock(b"l/1").acquire(blocking=False)


def test_locks_take_every_name_and_timeout(here):
    """Locks and elections may have very long names, and a lock's timeout may be negative or infinite."""
    name = b"\xff" * 70_000
    elected = []
    assert here.get_lock(name).acquire(timeout=float("inf")) and here.get_lock(name + b"!").acquire(timeout=30)
    assert not here.get_lock(name).acquire(timeout=-0.5)
    here.watch_elected_as_leader(name[:2000], elected.append)
    here.run_elect_coordinator()
    assert elected and here.get_leader(name[:2000]).get() == b"here"


def test_machines_of_a_cluster(start: Start, tmp_path: Path) -> None:
    """Coordinators on several nodes share their groups, locks and leader."""
    addresses = free_addresses(3)
    nodes = []
    for number, address in enumerate(addresses):
        peers = ",".join(each for each in addresses if each != address)
        nodes.append((f"replidict://{tmp_path}/node{number}?address={address}&peers={peers}&timeout=5", b"%d" % number))
    with concurrent.futures.ThreadPoolExecutor(3) as pool:  # the first of three has no majority yet
        a, b, c = pool.map(lambda node: start(node[1], node[0]), nodes)
    a.create_group(b"group").get()
    for each in (a, b, c):
        each.join_group(b"group").get()
        assert b"0" in each.get_members(b"group").get()
    for number in range(20):  # each one sees immediately what another has done
        here = (a, b, c)[number % 3]
        there = (a, b, c)[(number + 1) % 3]
        here.create_group(b"%d" % number).get()
        there.join_group(b"%d" % number).get()
    lock = b.get_lock(b"lock")
    with lock:
        assert not c.get_lock(b"lock").acquire(blocking=False)
        assert c.get_lock(b"lock").break_()
        assert not lock.is_still_owner()


def test_errors_are_those_of_tooz(start: Start, tmp_path: Path) -> None:
    """Failures raise the exceptions of tooz, with messages that say what to do."""
    with pytest.raises(coordination.ToozConnectionError, match="replidict:///DIRECTORY"):
        start(b"a", "replidict://elsewhere:1/data")
    with pytest.raises(tooz.ToozError, match="no_such_option"):
        start(b"a", f"replidict://{tmp_path}/other?no_such_option=1")
    with pytest.raises(tooz.ToozError, match="ttl"):
        start(b"a", f"replidict://{tmp_path}/other?timeout=-1")
    here = start(b"a")
    here.create_group(b"group").get()
    with pytest.raises(coordination.SerializationError, match="can't store"):
        here.join_group(b"group", {"object": object()}).get()


@pytest.mark.parametrize("setting", ["namespace=shop", "db=1", "ssl=true", "lock_timeout=5", "membership_timeout=5"])
def test_the_settings_of_the_redis_driver_are_refused(start: Start, tmp_path: Path, setting: str) -> None:
    """None is ignored, and the error names `prefix`, which separates applications here."""
    with pytest.raises(coordination.ToozConnectionError, match="is unknown here: give only prefix, and"):
        start(b"here", f"replidict://{tmp_path}/shared?{setting}")


@pytest.mark.parametrize("prefix", [None, b"shop/"])
def test_a_prefix_must_be_a_string(start, tmp_path, prefix):
    """The error names that setting, and no directory is created."""
    with pytest.raises(coordination.ToozConnectionError, match=r"prefix=.*: must be a string"):
        start(b"me", prefix=prefix)
    assert not (tmp_path / "shared").exists()
