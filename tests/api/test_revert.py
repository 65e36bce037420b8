"""`revert` and `restore` bring back an earlier state."""

import asyncio
import datetime as dt
import json
import shutil
import sys
import threading
import time
import tracemalloc
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from replidict import Archive, DiskFull, HistoryLost, Options, ReadTimeout, ReplicatedDict, Reverted, StorageError
from replidict.api.archive import reverting
from replidict.api.internals import core_of
from replidict.api.scheduling.records import ScheduleRecord, encode_record, records_of
from replidict.calls import quotas
from replidict.calls.revert import Reverting, ask_query
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.local_copy.dict_copy import DictCopy
from replidict.options import NO_NETWORK
from replidict.storage.archive import restoring, value_file
from tests.support.clusters import QUICK, alone, standing_still

JSON = SimpleNamespace(encode=lambda value: json.dumps(value).encode(), decode=json.loads)


@pytest.fixture
def now(tmp_path):
    """A function that reads a state of the dict from its directory: `now()` is the latest, `now(revision)` an earlier
    one."""
    return Archive(tmp_path / "d").at


@pytest.mark.parametrize("kind", ["own", "attached-part", "connected-none"])
def test_a_sub_dict_is_reverted_and_nothing_else(tmp_path, now, kind):
    """`revert` on a sub-dict restores only that sub-dict, and leaves alone keys that had a lease then or have one now.
    A dry run only counts the changes."""
    with alone(tmp_path / "d", kind, options=QUICK, timeout=60.0) as d, d.lease(600) as lease:
        users = d.sub("users/")
        users.update(same=0, gone=1, changed=2, taken=3)
        users.set("was leased", 4, lease=lease)
        past = now()
        users.delete_many(["gone", "was leased"])
        users.update(changed=20, new=5)
        users.set_many({"taken": 30, "leased": 6}, lease=lease)
        d["other"] = 7
        revision = d.revision
        assert users.revert(past, dry_run=True) == Reverted(1, 1, 1) and d.revision == revision
        assert users.revert(past) == Reverted(added=1, changed=1, deleted=1)
        assert dict(users) == {"same": 0, "gone": 1, "changed": 2, "taken": 30, "leased": 6} and d["other"] == 7
        # Reverting the whole dict now only deletes "other".
        assert asyncio.run(d.aio.revert(past)) == (0, 0, 1) and "other" not in d


def test_keys_get_their_deadlines_back(d, now, monkeypatch):
    """`revert` restores each key's ttl, minus the time that has passed, and doesn't bring back a key that would have
    expired. A ttl that was changed after the revision's last write counts as part of that revision."""
    d.set("short", 1, ttl=600)
    d.set("long", 2, ttl=3600)
    d.set("permanent", 3, ttl=600)
    d["got a ttl"] = 4
    d.expire("permanent", None)
    before = d.revision
    d.delete_many(["short", "long", "permanent"])
    d.expire("got a ttl", 600)
    past = now(before)
    real = time.time
    with monkeypatch.context() as patch:
        # Revert as if 1,000 seconds had passed. The result counts the added, changed and deleted keys.
        patch.setattr("replidict.api.archive.time", SimpleNamespace(time=lambda: real() + 1000))
        assert d.revert(past) == (2, 1, 0)
    assert "short" not in d and 2000 < d.ttl("long") <= 2601 and d.ttl("permanent") is d.ttl("got a ttl") is None


def test_jobs_and_streams_come_back(d, now):
    """`revert` brings back a destroyed queue and a cleared stream. Jobs keep their priority, delay, state and unique
    name."""
    jobs = d.queue("jobs/")
    events = d.stream("events/")
    jobs.put("fails")
    jobs.get().fail("broken")
    jobs.put("second", priority=2)
    jobs.put("first", priority=1, unique="name")
    jobs.put("delayed", delay=600)
    events.append("one")
    past = now()
    counts = jobs.counts()
    jobs.destroy()
    d.clear()
    # Four jobs and one stream entry are added back.
    assert d.revert(past) == (5, 0, 0)
    assert jobs.counts() == counts and jobs.put("again", unique="name") == 3 and jobs.get().value == "first"
    assert events.append("two") == 2 and [entry.value for entry in events.read()] == ["one", "two"]


def test_a_key_that_gets_a_lease_meanwhile_is_left_alone(d, now, caplog):
    """If a key gets a lease between the comparing and the writing phase of `revert`, it is left alone. A key that is
    merely written in between is reverted."""
    d.update(leased=1, written=1)
    plan = reverting(core_of(d), now())
    d.clear()
    core_of(d).run(plan.compare, 60)
    with d.lease(600) as lease:
        d.set("leased", 2, lease=lease)
        d["written"] = 2
        core_of(d).run(plan.write, 60, lambda done: None)
        assert dict(d) == {"leased": 2, "written": 1}
    assert "revert leaves out 'leased'. A key that has a lease now" in caplog.text


@pytest.mark.parametrize("dry_run", [False, True])
def test_revert_says_what_it_leaves_out(d, now, monkeypatch, caplog, dry_run):
    """Each reason gets one warning, which counts only the keys that differ."""
    with d.lease(600) as lease:
        d.set_many(dict.fromkeys(["ttl/gone", "ttl/replaced", "ttl/same"]), ttl=600)
        d.set_many(dict.fromkeys(["had/gone", "had/replaced", "had/same", "has/changed"]), lease=lease)
        d["has/same"] = 1
        past = now()
        d.delete_many(["ttl/gone", "had/gone"])
        d.update({"ttl/replaced": 1, "had/replaced": 1})
        d.set_many({"has/changed": 1, "has/new": 1, "has/same": 1}, lease=lease)
        monkeypatch.setattr("replidict.api.archive.time", SimpleNamespace(time=lambda: time.time() + 1000))
        assert d.revert(past, dry_run=dry_run) == (0, 0, 2)
    had, has, expired = sorted(each for each in caplog.messages if each.startswith("revert leaves out"))
    assert "'had/replaced' and 1 other key. A key that had a lease" in had
    assert "'has/new' and 2 other keys. A key that has a lease now" in has
    assert "'ttl/replaced' and 1 other key. A key that would have expired" in expired


def test_a_full_dict_is_reverted(tmp_path, now):
    """`revert` works in a nearly full dict: it shrinks a value that has grown before it brings back a deleted key that
    needs the room."""
    with ReplicatedDict(tmp_path / "d", options=Options(max_dict_bytes=500_000)) as d:
        d.update(a=bytes(300_000), z=1)
        past = now()
        del d["a"]
        d["z"] = bytes(400_000)
        assert d.revert(past) == (1, 1, 0) and d["z"] == 1


def test_only_an_earlier_state_is_accepted(d):
    """`revert` refuses a plain mapping, which has neither ttls nor jobs. The error points to `Archive.at`."""
    with pytest.raises(TypeError, match=r"Archive\.at"):
        d.revert({})


def test_restoring_a_revision(d, tmp_path):
    """`restore(at=revision)` creates a cluster with the keys, ttls and jobs of that revision, even if it is in the
    middle of a batch. An unknown revision, or a target that is in use, is refused."""
    d.set("expires", 1, ttl=600)
    d.queue("jobs/").put("job", priority=3)
    # The three writes go into one log entry.
    with standing_still(d):
        futures = [d.submit("k", number) for number in range(3)]
    revision = futures[1].result()
    d.clear()
    with pytest.raises(HistoryLost):
        ReplicatedDict.restore(tmp_path / "d", tmp_path / "new", at=revision + 100)
    assert not (tmp_path / "new").exists()
    ReplicatedDict.restore(tmp_path / "d", tmp_path / "new", at=revision)
    with pytest.raises(StorageError, match="holds a node"):
        ReplicatedDict.restore(tmp_path / "d", tmp_path / "new")
    with ReplicatedDict(tmp_path / "new", options=QUICK) as new:
        assert new.versioned("k") == (1, revision) and new.revision > d.revision
        assert new.ttl("expires") > 500 and [job.priority for job in new.queue("jobs/").scan()] == [3]


def test_a_deadline_that_was_moved_is_reverted(d, now):
    """`revert` restores a ttl that was shortened or extended, and doesn't count a key whose ttl is unchanged."""
    d.set_many({"shortened": 1, "extended": 2, "same": 3}, ttl=3600)
    past = now()
    d.expire("shortened", 600)
    d.expire("extended", 86400)
    # No key is added or deleted, and two are changed.
    assert d.revert(past) == (0, 2, 0) and all(3000 < d.ttl(key) < 3700 for key in d)


def test_a_slow_comparison_sees_no_moved_deadline(d, now, monkeypatch):
    """`revert` doesn't mistake the time that it spends comparing for a changed ttl. Here, each read of the current keys
    takes ten minutes on both clocks."""
    d.set("same", 1, ttl=3600)
    plan = reverting(core_of(d), now())
    # The fake milliseconds that have passed. They are added to the archive's clock and to the cluster's.
    passed = []
    # An earlier revert would leave such a slightly different deadline.
    d.expire("same", 3601)
    monkeypatch.setattr("replidict.calls.revert.SLACK_MS", 120_000)
    past_now = plan._past_now
    monkeypatch.setattr(plan, "_past_now", lambda: past_now() + sum(passed))

    def compare(waiter, seconds):
        # `ask_query` reads a page of the current keys.
        def slowly(_, *arguments, **how):
            passed.append(600_000)
            return ask_query(waiter, *arguments, **how)

        monkeypatch.setattr("replidict.calls.revert.ask_query", slowly)
        later = SimpleNamespace(now=lambda: waiter.copy.cluster_clock.now() + sum(passed))
        copy = SimpleNamespace(cluster_clock=later)
        return plan.compare(SimpleNamespace(copy=copy), seconds)

    # No key would be added, changed or deleted.
    assert core_of(d).run(compare, 60) == (0, 0, 0)


def test_no_later_value_stays_under_a_key_that_cant_come_back(d, now, monkeypatch):
    """If a key's earlier value had a lease or would have expired, `revert` deletes the value that has replaced it. A
    key that still has the earlier value stays."""
    with d.lease(600) as lease:
        d.set("leased", 1, lease=lease)
        d.set_many({"expired": 2, "renewed": 3}, ttl=600)
        past = now()
        real = time.time
        d.update(leased="garbage", expired="garbage")
    d.expire("renewed", 3600)
    with monkeypatch.context() as patch:
        # Revert as if 1,000 seconds had passed. No key is added or changed, and two are deleted.
        patch.setattr("replidict.api.archive.time", SimpleNamespace(time=lambda: real() + 1000))
        assert d.revert(past) == (0, 0, 2)
    assert dict(d) == {"renewed": 3}


def test_a_job_does_not_inherit_the_state_of_another(d, now):
    """An imported job may have the number of a destroyed one. A job that `revert` brings back gets its own state and
    priority, not those of the later job with the same number."""
    jobs = d.queue("jobs/")
    number = jobs.put("old", priority=1)
    past = now()
    jobs.destroy()
    d[f"jobs/{number:016}"] = "new"
    jobs.get().fail("broken")
    assert d.revert(past) == (0, 1, 0)
    assert [(job.value, job.state, job.priority) for job in jobs.scan()] == [("old", "waiting", 1)]


@pytest.mark.parametrize("is_undo", [False, True])
def test_a_running_job_gets_only_its_deadline_back(d, now, is_undo):
    """Its worker keeps it, so it doesn't run twice."""
    jobs = d.queue("jobs/")
    key = f"jobs/{jobs.put('welcome'):016}"
    past = now()
    job = jobs.get()
    d.expire(key, 600)
    assert d.revert(past, until=now() if is_undo else None) == (0, 1, 0) and d.ttl(key) is None
    assert [(each.state, each.attempts) for each in jobs.scan()] == [("running", 1)]
    job.done()
    assert not d


def test_a_time_after_the_end_of_a_lagging_archive_is_refused(now, tmp_path, monkeypatch):
    """The revert would delete writes from before that time. If the archive has grown since it was read, and shows that
    there are none, the state is good."""
    moment = dt.datetime.now(dt.UTC) - dt.timedelta(seconds=10)
    wall_clock = Mock(return_value=moment.timestamp() - 5)
    monkeypatch.setattr(DictCopy, "wall_clock", wall_clock)
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        d["old"] = 1
        with standing_still(d):
            lagging = Archive(shutil.copytree(tmp_path / "d", tmp_path / "copy"))
        read_too_early = now(moment)
        d["not uploaded"] = 1
        complete = now(moment)
        wall_clock.return_value += 10
        d["mistake"] = 1
        for past in (lagging.at(moment), read_too_early):
            with pytest.raises(ValueError, match=r"ends at revision 1, .* archive\.at\(1\) to go back that far"):
                d.revert(past)
        assert d.revert(complete) == (0, 0, 1) and d == {"old": 1, "not uploaded": 1}


def test_a_cancelled_revert_stops(d, now, monkeypatch):
    """If the task that runs `revert` is cancelled, at most the command in progress is finished, and no other is
    sent."""
    monkeypatch.setattr("replidict.calls.revert.KEYS_AT_ONCE", 1)
    d.update(a=1, b=2, c=3)
    past = now()
    began = threading.Event()
    cancelled = threading.Event()
    write = Reverting._write_part
    d.clear()

    def slow(*arguments):
        began.set()
        cancelled.wait(60)
        return write(*arguments)

    async def cancel():
        task = asyncio.create_task(d.aio.revert(past))
        await asyncio.to_thread(began.wait, 60)
        task.cancel()
        await asyncio.sleep(0.01)  # the task's turn comes before this timer
        cancelled.set()
        with pytest.raises(asyncio.CancelledError):
            await task

    monkeypatch.setattr(Reverting, "_write_part", slow)
    asyncio.run(cancel())
    assert len(d) <= 1


@pytest.mark.parametrize("task", ["at", "history", "restore"])
def test_reading_a_snapshot_shows_progress(d, tmp_path, monkeypatch, task):
    """`Archive.at`, `Archive.history` and `restore` report increasing progress while they read a snapshot, ending at
    1."""
    monkeypatch.setattr("replidict.runtime.progress.REPORT_EVERY", 2)
    d.set_many(dict.fromkeys(range(10)))
    backup = tmp_path / "backup"
    shown = []
    d.backup(backup)
    if task == "restore":
        restoring.restore(backup, tmp_path / "new", NO_NETWORK, None, DEFAULT_CODEC, shown.append)
    else:
        getattr(Archive(backup), task)(d.revision, progress=shown.append)
    assert shown == sorted(shown) and len(set(shown)) > 5 and shown[-1] == 1


def test_a_time_before_a_backup_is_not_blamed_on_the_feature_level(d, tmp_path):
    """Asking a backup for a time before it was made raises `HistoryLost`, and the message doesn't blame the feature
    level."""
    d["k"] = 1
    d.backup(tmp_path / "backup")
    with pytest.raises(HistoryLost, match=r"the state at 2000-01-01 00:00:00\+00:00\. It has"):
        Archive(tmp_path / "backup").at(dt.datetime(2000, 1, 1, tzinfo=dt.UTC))


def test_the_present_values_are_read_a_few_at_a_time(d, now, monkeypatch):
    """`revert` reads the current values in pages of about a megabyte, not all at once. It also compares keys that are
    not strings."""
    d.update({f"k{number}": bytes(1000) for number in range(2500)} | {1: "one", (2,): "two"})
    past = now()
    sizes = []
    d.update({"k0": 0, "k999": 0, 1: 0, b"new": 0})
    del d["k2000"], d[2,]

    def measuring(*arguments, **how):
        # Record the size of each page of current values that `revert` reads.
        answer = yield from ask_query(*arguments, **how)
        sizes.append(sum(len(row.value) for row in answer.rows))
        return answer

    monkeypatch.setattr("replidict.calls.revert.ask_query", measuring)
    # Two keys are added back, three are changed, and one is deleted.
    assert d.revert(past) == (2, 3, 1) and dict(d) == past and max(sizes) < 1_100_000


def test_the_state_of_another_cluster_must_be_asked_for(d, now, tmp_path):
    """`revert` refuses a state from another cluster, also in a dry run or as `until`, unless `other_cluster=True`."""
    d["mine"] = 1
    foreign = now()
    with ReplicatedDict(tmp_path / "other", options=QUICK) as other:
        other["new"] = 2
        own = Archive(tmp_path / "other").at(0)
        for past, arguments in [(foreign, {}), (foreign, {"dry_run": True}), (own, {"until": foreign})]:
            with pytest.raises(ValueError, match=r"belongs to another cluster.*other_cluster=True"):
                other.revert(past, **arguments)
        assert other == {"new": 2}
        assert asyncio.run(other.aio.revert(foreign, other_cluster=True)) == (1, 0, 1) and other == {"mine": 1}


@pytest.mark.parametrize("has_until", [False, True])
@pytest.mark.parametrize("codec", [DEFAULT_CODEC, JSON], ids=["default", "custom"])
def test_a_schedule_never_goes_back(tmp_path, now, codec, has_until):
    """An earlier record would put a job again for a due time that has had one. So a record that has advanced, is new,
    or was deleted, stays as it is, and refuses no undo."""

    def record(day):
        due = dt.datetime(2026, 1, day, tzinfo=dt.UTC)
        return codec.decode(encode_record(ScheduleRecord("@daily", since=due, next=due, last=due), codec))

    with ReplicatedDict(tmp_path / "d", codec=codec, options=QUICK) as d:
        records = d.sub(records_of("jobs/"))
        records.update(advanced=record(1), running=record(1), deleted=record(1))
        past = now()
        records.update(advanced=record(2), running=record(2), new=record(2))
        del records["deleted"]
        until = now() if has_until else None
        records["running"] = record(3)
        assert d.revert(past, until=until) == (0, 0, 0)
        assert records == {"advanced": record(2), "running": record(3), "new": record(2)}


def test_a_key_that_is_only_named_like_a_schedule_is_reverted(d, now):
    """The program's own keys may contain `.schedules/`, too."""
    d["bus.schedules/1"] = "hourly"
    past = now()
    d.update({"bus.schedules/1": "never", "bus.schedules/2": "never"})
    assert d.revert(past) == (0, 1, 1) and d == past


@pytest.mark.parametrize(("junk", "is_destroyed"), [(2, False), (12, False), (0, True)])
def test_keep_counts_the_entries_that_come_back(d, now, junk, is_destroyed):
    """After `revert`, a stream with `keep=5` counts the restored entries, and each append drops the oldest one. A
    reader skips the numbers of the entries that were undone."""
    audit = d.stream("audit/", keep=5)
    for value in range(8):
        audit.append(value)
    past = now()
    for _ in range(junk):
        audit.append("junk")
    if is_destroyed:
        audit.destroy()
    d.revert(past)
    for value in range(8, 15):
        audit.append(value)
        # The dict contains only the stream's entries, so `len(d)` is their number.
        with audit.follow(after=0) as entries:
            assert [entries.next(60).value for _ in range(len(d))] == [*range(value - 4, value + 1)]


@pytest.mark.skipif(sys.platform == "win32", reason="needs os.pread")
@pytest.mark.parametrize("source", ["archive", pytest.param("backup", marks=pytest.mark.slow)])
def test_the_values_of_a_large_state_are_not_in_memory(tmp_path, monkeypatch, source):
    """`Archive.at` keeps the values of a large state in a file, not in memory. Replaying `compare_and_set`, reading,
    reverting and restoring still work with them."""
    monkeypatch.setattr(value_file, "MEMORY_BYTES", 0)
    values = {number: bytes([number]) * 50_000 for number in range(40)}
    with ReplicatedDict(tmp_path / "d", archive=tmp_path / "archive", options=QUICK) as d:
        d.update(values)
    with ReplicatedDict(tmp_path / "d", archive=tmp_path / "archive", options=QUICK) as d:
        assert d.compare_and_set(1, values[1], values[2])
        values[1] = values[2]
        d.backup(tmp_path / "backup")
    tracemalloc.start()
    try:
        past = Archive(tmp_path / source).at()
        assert tracemalloc.get_traced_memory()[0] < 1_000_000
    finally:
        tracemalloc.stop()
    ReplicatedDict.restore(tmp_path / source, tmp_path / "new", at=past.revision)
    with ReplicatedDict(tmp_path / "new", options=QUICK) as d:
        del d[3]
        assert d.revert(past) == (1, 0, 0) and dict(d) == past == values


def test_a_revert_that_fails_halfway_says_so_and_can_be_repeated(tmp_path, now, monkeypatch):
    """The error tells how many keys have been reverted, and a second revert does the rest."""
    values = dict.fromkeys(range(4), "x" * 40_000)
    write_part = Reverting._write_part

    def write_only_one_part(*arguments):
        if d:
            raise DiskFull("no room")
        return write_part(*arguments)

    with ReplicatedDict(tmp_path / "d", options=replace(QUICK, max_value_bytes=65_536)) as d:
        d.update(values)
        past = now()
        d.clear()
        with monkeypatch.context() as patch, pytest.raises(DiskFull, match="1 of 4 keys were reverted before that"):
            patch.setattr(Reverting, "_write_part", write_only_one_part)
            d.revert(past)
        assert d.revert(past) == Reverted(added=3, changed=0, deleted=0)
        assert d == values


def test_printing_a_past_state_shows_its_revision_and_contents(d, now):
    """In a REPL, the user sees what a revert would bring back."""
    revision = d.set("k", 1)
    d["k"] = 2
    assert repr(now(revision)) == f"<Past at revision {revision}, 1 key>"
    assert str(now(revision)) == f"<Past at revision {revision}: {{'k': 1}}>"


def test_a_revert_succeeds_if_its_evictions_cannot_be_counted(d, now, monkeypatch, caplog):
    """All keys are written by then, so a failure of that last read is only logged."""
    d.set_quota("cache/", "1MiB", evict=True)
    past = now(d.set("cache/k", 1))
    del d["cache/k"]
    listed = quotas.listed

    def fail_after_the_revert(*arguments, **named):
        if "cache/k" in d:
            raise ReadTimeout("no answer")
        return listed(*arguments, **named)

    monkeypatch.setattr(quotas, "listed", fail_after_the_revert)
    assert d.revert(past) == Reverted(added=1, changed=0, deleted=0)
    assert "can't tell whether a quota has evicted keys during the revert: no answer" in caplog.text
