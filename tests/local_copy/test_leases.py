"""A process keeps its leases while it can renew them, and gives them up before the cluster may end them (guarantee:
Safe expiry and locks)."""

from functools import partial
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from replidict.api.leases import Lease, prepare_modifiers
from replidict.errors import ClosedError, EncodingError, LeaseLost, NotCommitted, OutcomeUnknown
from replidict.fsm import commands as cmd
from replidict.fsm import coordination
from replidict.local_copy import leases
from replidict.local_copy.leases import milliseconds
from replidict.runtime.threads import Latch
from tests.support.lease_holder import TRUSTED, TTL, LeaseHolder, isolated_holder
from tests.support.line_interrupts import interrupt_at_line
from tests.support.storage import put


@pytest.fixture
def process(monkeypatch):
    return isolated_holder(monkeypatch)


def close(process, monkeypatch):
    """End all leases as `close` does. The cluster answers only while the process waits."""
    monkeypatch.setattr(Latch, "wait", lambda self, seconds: process.settle())
    process.leases.end_all(1)


# -- keeping a lease --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ttls", [(6, 60), (60, 6)])
def test_each_lease_is_renewed_after_a_third_of_its_ttl(process, ttls):
    """A lease always has over half of its ttl left to outlast an election, also beside a longer one."""
    held = [process.lease(ttl) for ttl in ttls]
    for _ in range(70):
        process.run_for(1)
        assert all(process.leases.remaining(lease) > lease.ttl / 2 for lease in held)
    assert len(process.open_leases) == 2


def test_the_holder_hears_of_the_grant_and_of_each_renewal(process):
    """The request is answered once. A registration also needs the renewals, to store its key again."""
    done = Mock()
    lease, _ = process.leases.ask(TTL, done)
    lease.on_acknowledged = Mock()
    process.run_for(TTL // 2)
    assert (done.call_count, lease.on_acknowledged.call_count) == (1, 2)


def test_an_idle_lease_is_renewed_whenever_it_gets_a_user(process):
    """That may happen at any line of the step that finds it idle. Afterwards, the node may sleep again."""
    use = partial(process.leases.for_lock, TTL, 1, Mock())
    for point in count():
        lease = use()
        process.settle()
        process.leases.drop_user(lease, 1)
        process.now += 11
        if not interrupt_at_line(point, process.leases.step, use):
            break
        process.settle()
        assert process.leases.remaining(lease) == TRUSTED and not process.leases.changed
        process.leases.revoke(lease, "the next round begins")
    assert point > 10


def test_a_slow_answer_does_not_prolong_a_lease(process):
    """The ttl counts from when the request or the renewal was sent, not from when it was answered."""
    lease, _ = process.leases.ask(TTL)
    for _ in ("request", "renewal"):
        process.step()
        process.now += 11
        process.leases.end_overdue()
        process.commit()
        assert process.leases.remaining(lease) == TRUSTED - 11


def test_a_failed_renewal_is_repeated(process):
    """Only a renewal that is known to be applied extends a lease."""
    lease = process.lease()
    process.now = 11
    process.step()
    (session,) = process.machine.sessions.keys() - {1}
    process.install_snapshot(cmd.CloseSession(session))  # the renewal's result is lost with the session
    process.step()
    process.commit()
    assert process.leases.remaining(lease) == TRUSTED - 11
    process.run_for(1)
    assert process.leases.remaining(lease) == TRUSTED


def test_a_renewal_counts_only_for_the_leases_that_it_names(process):
    """An idle lease is not renewed with the others, even if it gets a user before the answer arrives."""
    process.lease()
    idle = process.leases.for_lock(TTL, 1, Mock())
    process.settle()
    process.leases.drop_user(idle, 1)
    process.now = 11
    process.step()
    assert process.leases.for_lock(TTL, 2, Mock()) is idle
    process.commit()
    assert process.leases.remaining(idle) == TRUSTED - 11


def test_the_node_renews_leases_whose_renewal_is_stuck(process):
    """While a renewal is unanswered, the node is asked again and again. Its answer extends only the leases that it
    names, from when it was asked, and an older answer takes nothing away."""
    kept = process.lease()
    omitted = process.lease()
    asked = []
    process.leases.renew_directly = lambda ids, now: asked.append((ids, now))
    for process.now in range(18):
        process.step()
    assert asked == [([kept.id, omitted.id], 13), ([kept.id, omitted.id], 16)]
    for sent in (16, 13):
        process.leases.on_renewed([404, kept.id], sent)
    assert process.leases.remaining(kept) == TRUSTED - 1
    for process.now in range(18, 50):
        process.step()
        assert omitted.lost.is_set() == (process.now >= TRUSTED)
        assert kept.lost.is_set() == (process.now >= 16 + TRUSTED)


@pytest.mark.parametrize("answered", ["write", "direct request"])
def test_a_late_answer_does_not_count_for_a_later_renewal(process, answered):
    """The later renewal may never arrive, so the ttl counts from when the answered one was sent."""
    lease = process.lease()
    asked_at = []
    process.leases.renew_directly = lambda ids, now: asked_at.append(now)
    for process.now in range(18):
        process.step()
    assert asked_at == [13, 16]
    if answered == "write":
        sent_at = 10
        process.commit()
    else:
        sent_at = 13
        process.leases.on_renewed([lease.id], sent_at)
    assert process.leases.remaining(lease) == sent_at + TRUSTED - process.now


@pytest.mark.parametrize("seconds", [0.0001, 0.0014, 1, 2.5])
def test_rounding_never_shortens_a_ttl(seconds):
    """A ttl is long enough even if it begins at the very end of one of the cluster's milliseconds."""
    assert 1000 * seconds <= milliseconds(seconds) - 1 < 1000 * seconds + 1


# -- losing a lease ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("thread", ["node", "watchdog"])
def test_leases_are_lost_before_their_ttl_is_over(process, thread, caplog):
    """Without answers, each lease is lost after nine tenths of its ttl, whichever thread notices that."""
    held = [process.lease(ttl) for ttl in (20, 10, 20)]
    notice = process.step if thread == "node" else process.leases.end_overdue
    for process.now in range(20):
        notice()
        assert [lease.lost.is_set() for lease in held] == [process.now >= end for end in (18, 9, 18)]
    assert caplog.text.count("is lost, and so are its keys: no renewal was acknowledged in time") == 3


def test_a_lost_lease_stays_lost_and_is_revoked(process):
    """`check` needs no other thread to notice a loss, and a renewal that is applied later doesn't undo it."""
    lease = process.lease()
    process.now = TRUSTED - 1
    process.step()
    process.leases.check(lease)
    process.now = TRUSTED + 1
    for _ in ("before the answer", "after it"):
        assert process.leases.remaining(lease) == 0
        with pytest.raises(LeaseLost, match="no renewal"):
            process.leases.check(lease)
        process.settle()
    assert not process.open_leases


@pytest.mark.parametrize("learn", [LeaseHolder.elsewhere, LeaseHolder.install_snapshot])
def test_leases_that_the_cluster_has_ended_are_lost_at_once(process, learn):
    """The process learns that from the log or from a snapshot. Its other leases go on, including a requested one."""
    held = [process.lease() for _ in range(3)]
    requested, _ = process.leases.ask(TTL)
    learn(process, cmd.EndLeases([held[0].id, held[2].id]))
    assert [lease.lost.is_set() for lease in (*held, requested)] == [True, False, True, False]


def test_a_lease_that_has_ended_before_its_answer_is_lost(process):
    """The stored result of a request says nothing about what has happened since."""
    lease, _ = process.leases.ask(TTL)
    process.step()
    process.install_snapshot(cmd.EndLeases([lease.id]))
    process.settle()
    assert lease.lost.is_set()


def test_a_lease_that_has_run_out_is_refused_while_another_thread_notices(process):
    """At whichever line that thread is, `check` raises, and a write is refused although the cluster's count has not
    run out."""

    def check(lease):
        with pytest.raises(LeaseLost):
            lease.check()

    def write(lease):
        with pytest.raises(LeaseLost):
            process.write(cmd.Expiring(put("k", 1), None, prepare_modifiers(None, lease).lease))

    for use in (check, write):
        for point in count():
            lease = Lease(SimpleNamespace(copy=process, timeout=1), process.lease())
            process.now += TRUSTED
            if not interrupt_at_line(point, process.leases.end_overdue, partial(use, lease)):
                break
        assert point > 10


@pytest.mark.parametrize("pause", [None, "this process was paused"])
def test_a_loss_is_blamed_on_a_pause_only_if_there_was_one(process, monkeypatch, pause):
    """Later errors mention the pause, and a worker may then still remove the job that it has finished."""
    lease = process.lease()
    monkeypatch.setattr(leases, "blame_pause", lambda *_: pause)
    process.now = TTL
    assert ("paused" in process.leases.recent_loss()) == lease.was_paused == bool(pause)
    monkeypatch.setattr(leases, "blame_pause", lambda *_: "a later pause")
    process.leases.expire(lease, "another thread has noticed it, too")
    assert lease.was_paused == bool(pause)


def test_skipped_time_counts_for_leases(process):
    """When a test cluster skips time, leases have that much less left, and are renewed if that is due."""
    lease = process.lease()
    process.leases.elapse(11)
    assert process.leases.remaining(lease) == TRUSTED - 11
    process.settle()
    assert process.leases.remaining(lease) == TRUSTED


# -- ending a lease ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("error", [NotCommitted, OutcomeUnknown])
def test_a_failed_request_leaves_no_lease(process, error):
    """The lease counts as lost, and is revoked if it may have been granted."""
    process.fail_next(error("failed"), is_applied=error is OutcomeUnknown)
    assert process.lease().lost.is_set()
    assert not process.open_leases


@pytest.mark.parametrize("is_sent", [False, True])
def test_a_lease_can_be_revoked_before_it_is_granted(process, is_sent):
    """That needs the cluster only if the request was sent. Revoking it again never does."""
    lease, _ = process.leases.ask(TTL)
    if is_sent:
        process.step()
    done = Mock()
    process.leases.revoke(lease, "revoked", done)
    assert done.called != is_sent
    process.settle()
    process.leases.revoke(lease, "revoked", done)
    assert done.call_count == 2 and not process.open_leases


@pytest.mark.parametrize("error", [OutcomeUnknown, EncodingError])
def test_a_revocation_is_repeated_until_all_has_ended(process, monkeypatch, error):
    """The caller is answered once, when no lease is left, even if that takes several entries, and one of them fails."""
    for module in (coordination, leases):
        monkeypatch.setattr(module, "PER_ENTRY_MAX", 2)
    process = LeaseHolder()
    ids = [process.lease().id for _ in range(5)]
    for key in range(5):
        process.write(cmd.Expiring(put(key, 1), None, ids[0]))
    left = []
    process.fail_next(error("failed"))
    process.leases.end(ids, lambda: left.append(process.open_leases))
    process.settle()
    assert left == [set()]


def test_nobody_waits_for_a_revocation_that_can_not_be_made(process):
    """The caller is answered if the write is refused for good, or if the node has stopped."""
    done = Mock()
    process.fail_next(NotCommitted("refused"))
    process.leases.end([1], done)
    assert done.call_count == 1
    process.stop()
    process.leases.end([1], done)
    assert done.call_count == 2


def test_closing_ends_all_leases_and_refuses_new_ones(process, monkeypatch):
    """The holders are told before the cluster is."""
    seen = []
    for _ in range(2):
        process.leases.ask(TTL, users={1: lambda why: seen.append((why, process.proposals.busy))})
    process.settle()
    close(process, monkeypatch)
    assert seen == [("the dict was closed", False)] * 2
    with pytest.raises(ClosedError):
        process.lease()
    assert not process.open_leases and not process.leases.held


def test_a_node_that_has_lost_its_files_loses_its_leases(process):
    """It can't renew them any more."""
    lease = process.lease()
    process.become_read_only("its files are gone")
    assert lease.lost.is_set()


@pytest.mark.parametrize("learn", [LeaseHolder.elsewhere, LeaseHolder.install_snapshot])
def test_only_the_leases_of_dead_processes_are_ended(process, learn):
    """A restarted node ends the leases of all its earlier processes, also those that it learns of later."""
    own = process.lease().id
    assert own in process.leases.ids
    for lease in (9, 10, 19, 20, 30):
        process.elsewhere(cmd.OpenLease(lease, 1000))
    process.leases.end_leases_of([range(10, 20), range(30, 40)])
    process.settle()
    assert process.open_leases == {own, 9, 20}
    for lease in (11, 21):
        learn(process, cmd.OpenLease(lease, 1000))
    process.settle()
    assert process.open_leases == {own, 9, 20, 21}


# -- clones of a process ----------------------------------------------------------------------------------------------


def test_clones_draw_different_lease_ids():
    """Two processes with the same memory differ only in the random numbers that they get from then on."""
    ids = set()
    for seed in range(2):
        clone = LeaseHolder()
        clone.leases.expect_twins(Mock())
        clone.consensus.rng.seed(seed)
        ids.add(clone.lease().id)
    assert len(ids) == 2


@pytest.mark.parametrize("ending", ["closed", "overdue"])
def test_an_idle_lease_is_left_to_a_clone(process, monkeypatch, ending):
    """A lease from before the process was cloned gets no new locks. Once it is idle, it is not revoked either, because
    the clone may hold a lock with it. All other leases are."""
    era = Mock()
    process.leases.expect_twins(era)
    process.lease()
    old = process.answered()
    era.return_value = "cloned"
    new = process.answered()
    assert new.lease is not old.lease
    for request in (old, new):
        process.locks.withdraw(request)
    if ending == "closed":
        close(process, monkeypatch)
    else:
        process.now = TRUSTED
        process.settle()
    assert process.open_leases == {old.lease.id}
