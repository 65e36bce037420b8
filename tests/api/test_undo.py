"""`revert` with `until` undoes only what changed between two states."""

import asyncio
import shutil
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from random import Random
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import Mock

import pytest

from replidict import Archive, OutOfRange, ReplicatedDict
from replidict.api.archive import reverting
from replidict.api.internals import core_of
from replidict.calls.answers import ask_query
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import decode_key, encode_key
from replidict.local_copy.calls import NOTHING, Prepared
from replidict.local_copy.waiting import Waiter
from replidict.runtime.progress import no_progress
from replidict.storage.archive.node_files import automatic_name
from replidict.storage.recovery import survivors
from tests.support import tiers
from tests.support.clusters import MAIN_KINDS, QUICK, alone, free_addresses, standing_still, wait_until


@pytest.fixture
def now(tmp_path):
    """A function that reads a state of the dict from its directory: `now()` is the latest."""
    return Archive(tmp_path / "d").at


def undo_disturbed(view, past, until, meanwhile, skip_changed=False):
    """Undo, and call `meanwhile` after the keys were compared, and before they are written."""
    core = core_of(view)
    plan = reverting(core, past, until, skip_changed)
    core.run(plan.compare, 60)
    meanwhile()
    return core.run(plan.write, 60, no_progress)


@pytest.mark.parametrize("kind", MAIN_KINDS)
def test_only_the_mistake_is_undone(tmp_path, now, kind):
    """Later writes stay, such as a revocation, and so do the changes outside the sub-dict."""
    with alone(tmp_path / "d", kind, options=QUICK, timeout=60.0) as d:
        keys = d.sub("keys/")
        keys.update(gone="read", broken="read", leaked="admin")
        past = now()
        del keys["gone"]
        d.update({"keys/broken": "?", "keys/stray": "?", "outside": 1})
        until = now()
        del keys["leaked"]
        revision = keys.set("new", "read")
        assert keys.revert(past, until=until, dry_run=True) == (1, 1, 1) and d.revision == revision
        assert asyncio.run(keys.aio.revert(past, until=until)) == (1, 1, 1)
        assert dict(keys) == {"gone": "read", "broken": "read", "new": "read"} and d["outside"] == 1


def test_a_time_beyond_the_end_of_a_lagging_archive_is_refused(d, now, tmp_path):
    """That state may have only a part of the mistake. Its revision says that this part is meant."""
    d.update(a=1, b=2)
    del d["a"]
    with standing_still(d):
        lagging = Archive(shutil.copytree(tmp_path / "d", tmp_path / "copy"))
    del d["b"]
    until = lagging.at(datetime.now(UTC) + timedelta(seconds=2))
    with pytest.raises(ValueError, match=r"ends at revision 2.*until=archive\.at\(2\)"):
        d.revert(now(1), until=until)
    assert not d and d.revert(now(1), until=lagging.at(2)) == (1, 0, 0)


LATER_CHANGES = {
    "written": lambda d: d.set("k", "good"),
    "same value": lambda d: d.set("k", "bad"),
    "deleted": lambda d: d.delete("k"),
    "deadline": lambda d: d.expire("k", 600),
    "lease": lambda d: d.set("k", "good", lease=d.lease(600)),
}


@pytest.mark.parametrize("is_during_the_call", [False, True])
@pytest.mark.parametrize("skip_changed", [False, True])
@pytest.mark.parametrize("change", LATER_CHANGES.values(), ids=LATER_CHANGES)
def test_a_key_that_has_changed_again_is_never_overwritten(d, now, change, skip_changed, is_during_the_call):
    """The undo is refused, or leaves that key alone with `skip_changed=True`."""
    d.update(k="old", other="old")
    d.update(k="bad", other="bad")
    past, until = now(1), now(2)
    seen = []

    def change_again():
        change(d)
        seen.append(d.snapshot())

    def undo():
        if is_during_the_call:
            return undo_disturbed(d, past, until, change_again, skip_changed)
        change_again()
        return d.revert(past, until=until, skip_changed=skip_changed)

    if skip_changed:
        result = undo()
        assert (result, result.skipped) == ((0, 1, 0), 1) and d.snapshot() == seen[0] | {"other": "old"}
    else:
        with pytest.raises(ValueError, match=r"1 key has changed again since revision 2: 'k'\. .* skip_changed=True"):
            undo()
        assert d.snapshot() == seen[0]


def revoke(d, key):
    """Create a key, and delete it again."""
    d[key] = "granted"
    del d[key]


FORGETFUL = replace(QUICK, history_entries=5)


def outrun_watches(d):
    """Write more than a `FORGETFUL` node keeps in memory."""
    for number in range(10):
        d["busy"] = number


@pytest.mark.parametrize("kind", MAIN_KINDS)
@pytest.mark.parametrize("options", [QUICK, FORGETFUL], ids=["watch", "archive"])
def test_a_key_that_was_deleted_again_stays_deleted(tmp_path, now, kind, options):
    """It may have been created by a program or by an earlier undo, and after the states were read."""
    with alone(tmp_path / "d", kind, options=options, timeout=60.0) as d:
        keys = d.sub("keys/")
        keys.update(revoked=1, restored=1)
        keys.clear()
        past, until = now(1), now(2)
        revoke(keys, "revoked")
        outrun_watches(d)
        with pytest.raises(ValueError, match=r"^1 key has changed again since revision 2: 'keys/revoked'"):
            keys.revert(past, until=until)
        assert keys.revert(past, until=until, skip_changed=True) == (1, 0, 0)
        del keys["restored"]
        outrun_watches(d)
        assert keys.revert(past, until=until, skip_changed=True).skipped == 2 and not keys


@pytest.mark.parametrize("kind", MAIN_KINDS)
def test_a_key_that_is_deleted_again_during_the_call_stays_deleted(tmp_path, now, kind):
    """The undo looks for such writes before each of its commands."""
    with alone(tmp_path / "d", kind, options=QUICK, timeout=60.0) as d:
        d.update(revoked=1, other=1)
        d.clear()
        result = undo_disturbed(d, now(1), now(2), lambda: revoke(d, "revoked"), skip_changed=True)
        assert result.skipped == 1 and d == {"other": 1}


def test_an_undo_warns_if_it_cannot_follow_the_writes_during_the_call(tmp_path, now, caplog):
    """It goes on, or it could never finish on such a cluster."""
    with ReplicatedDict(tmp_path / "d", options=FORGETFUL) as d:
        d["k"] = 1
        d.clear()
        assert undo_disturbed(d, now(1), now(2), lambda: outrun_watches(d)) == (1, 0, 0)
        wait_until(lambda: "can't follow the writes after revision 2" in caplog.text, "the warning is logged")


@pytest.mark.parametrize(("kind", "options"), [("own", FORGETFUL), ("attached", FORGETFUL), ("connected-none", QUICK)])
def test_the_node_knows_what_the_archive_lacks(tmp_path, kind, options):
    """The writes after the end of the archive come from the node's directory, or from its memory."""
    with alone(tmp_path / "d", kind, options=options, timeout=60.0) as d:
        d.update(revoked=1, other=1)
        d.backup(tmp_path / "past")
        d.clear()
        d.backup(tmp_path / "until")
        revoke(d, "revoked")
        outrun_watches(d)
        result = d.revert(Archive(tmp_path / "past").at(), until=Archive(tmp_path / "until").at(), skip_changed=True)
        assert result.skipped == 1 and d == {"other": 1, "busy": 9}


@pytest.mark.slow
def test_an_undo_waits_for_an_archive_that_lags(tmp_path):
    """A client with a full copy has only the changes since it has connected."""
    [address] = free_addresses(1)
    archive = Archive(tmp_path / "archive")
    options = replace(QUICK, archive_interval=2)
    with ReplicatedDict(tmp_path / "d", address=address, archive=tmp_path / "archive", options=options) as node:
        node.update(revoked=1, other=1)
        node.clear()
        wait_until(lambda: node.status().archive_lag == 0, "the mistake is uploaded")
        past, until = archive.at(1), archive.at(2)
        revoke(node, "revoked")
        with ReplicatedDict.connect(address, timeout=60) as d:
            assert d.revert(past, until=until, skip_changed=True).skipped == 1 and d == {"other": 1}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("interval", "wait", "why"),
    [(3, 60, "deleted again while missing"), (3600, 0, "unknown whether")],
    ids=["is uploaded", "is not uploaded in time"],
)
def test_the_delete_of_a_missing_key_is_not_lost_on_a_quiet_dict(tmp_path, monkeypatch, interval, wait, why):
    """No revision shows that an uploaded archive lacks it. An undo from a member's directory needs no upload."""
    monkeypatch.setattr("replidict.calls.rewrites.ARCHIVE_WAIT", wait)
    [address] = free_addresses(1)
    settings = {"address": address, "archive": tmp_path / "archive"}
    with ReplicatedDict(tmp_path / "d", **settings, options=QUICK) as node:
        node["revoked"] = 1
        node.clear()
    with (
        ReplicatedDict(tmp_path / "d", **settings, options=replace(QUICK, archive_interval=interval)) as node,
        ReplicatedDict.connect(address, timeout=60) as d,
    ):
        wait_until(lambda: node.status().archive_lag == 0, "the archive is up to date")
        d.delete("revoked")
        for source, reason in [("archive", why), ("d", "deleted again while missing")]:
            at = Archive(tmp_path / source).at
            with pytest.raises(ValueError, match=reason) as caught:
                d.revert(at(1), until=at(2))
        assert "unknown whether" not in str(caught.value)


@pytest.mark.slow
def test_a_member_without_a_history_waits_for_the_upload_of_a_delete(tmp_path):
    """Its own directory has the present revision, but not the delete of a missing key."""
    at = Archive(tmp_path / "archive").at
    options = replace(QUICK, archive_interval=1, snapshot_retain=0)
    with ReplicatedDict(tmp_path / "d", archive=tmp_path / "archive", options=options) as d:
        d["revoked"] = 1
        d.clear()
        wait_until(lambda: d.status().archive_lag == 0, "the mistake is uploaded")
        d.delete("revoked")
        with pytest.raises(ValueError, match="deleted again while missing"):
            d.revert(at(1), until=at(2))


@pytest.fixture
def renamed(tmp_path, now):
    """The states before and after a mistake that has renamed a key and deleted another. The history since is lost, and
    the directory has a restored dict, which has not been opened yet."""
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        d.update(old=1, revoked=1)
        d.clear()
        d["new"] = 1
        states = now(1), now(3)
        revoke(d, "unknown")
        d.backup(tmp_path / "backup")
    shutil.rmtree(tmp_path / "d")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "d")
    return states


@pytest.mark.parametrize("is_archive_gone", [False, True])
def test_keys_whose_history_is_unknown_come_back_only_on_request(tmp_path, renamed, caplog, is_archive_gone):
    """Nobody can tell whether they were revoked. To skip them would delete the only copy of a renamed key."""
    past, until = renamed
    path = (tmp_path / "d").rename(tmp_path / "elsewhere") if is_archive_gone else tmp_path / "d"
    with ReplicatedDict(path, options=QUICK) as d:
        with pytest.raises(
            ValueError, match=r"after revision 3, .* 2 absent keys .* back regardless, pass skip_changed"
        ):
            d.revert(past, until=until)
        assert d == {"new": 1}
        result = d.revert(past, until=until, skip_changed=True)
        assert result.skipped == 0 and d == {"old": 1, "revoked": 1}
    wait_until(lambda: "revert treats some keys as unchanged" in caplog.text, "the warning is logged")
    assert "during the call" not in caplog.text


@pytest.mark.parametrize("options", [replace(QUICK, snapshot_retain=0), FORGETFUL], ids=["watch", "archive"])
def test_changes_after_a_gap_still_count(tmp_path, renamed, options):
    """The refusal names both kinds of keys, and a key that is known to be revoked stays deleted."""
    past, until = renamed
    with ReplicatedDict(tmp_path / "d", options=options) as d:
        revoke(d, "revoked")
        outrun_watches(d)
        with pytest.raises(ValueError, match=r"^1 key has changed again .*: 'revoked'\. .* 1 absent key .*: 'old'\. "):
            d.revert(past, until=until)
        assert d.revert(past, until=until, skip_changed=True).skipped == 1 and d == {"old": 1, "busy": 9}


@pytest.mark.slow
def test_a_client_does_not_wait_for_the_directory_of_an_earlier_cluster(tmp_path, now, monkeypatch):
    """That directory will never have more. The node's memory still shows the changes since the restore."""
    monkeypatch.setattr("replidict.calls.rewrites.ARCHIVE_POLL", None)  # a wait would fail
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        d.update(gone=1, revoked=1)
        d.clear()
    ReplicatedDict.restore(tmp_path / "d", tmp_path / "new", address := free_addresses(1)[0])
    with (
        ReplicatedDict(tmp_path / "new", address=address, options=QUICK),
        ReplicatedDict.connect(address, timeout=60) as d,
    ):
        revoke(d, "revoked")
        assert d.revert(now(1), until=now(2), skip_changed=True).skipped == 1 and d == {"gone": 1}


@pytest.mark.slow
@pytest.mark.parametrize("source", ["d", "archive"])
def test_a_restore_is_no_gap(tmp_path, source):
    """The history on both sides is read, although the revision jumps."""
    with ReplicatedDict(tmp_path / "d", archive=tmp_path / "archive", options=QUICK) as d:
        d.update(gone=1, before=1, after=1)
        d.clear()
        revoke(d, "before")
    ReplicatedDict.restore(tmp_path / "archive", tmp_path / "new")
    with ReplicatedDict(tmp_path / "new", archive=tmp_path / "archive", options=FORGETFUL) as d:
        revoke(d, "after")
        outrun_watches(d)
        at = Archive(tmp_path / source).at
        with pytest.raises(ValueError, match=r"^2 keys have .*: 'before', 'after'\. .* keys alone, pass skip_changed"):
            d.revert(at(1), until=at(2))


@pytest.mark.slow
def test_a_copy_that_was_restored_as_a_test_is_not_the_history_of_the_dict(tmp_path, monkeypatch):
    """It uploads to the same archive, but says nothing about the writes that the archive still lacks."""
    monkeypatch.setattr("replidict.calls.rewrites.ARCHIVE_WAIT", 0)
    archive = tmp_path / "archive"
    with ReplicatedDict(tmp_path / "d", address=(address := free_addresses(1)[0]), archive=archive, options=QUICK) as d:
        d["revoked"] = 1
        d.clear()
    past, until = Archive(archive).at(1), Archive(archive).at(2)
    ReplicatedDict.restore(archive, tmp_path / "test")
    with ReplicatedDict(tmp_path / "test", archive=archive, options=QUICK) as copy:
        copy["other"] = 1
    with ReplicatedDict(tmp_path / "d", address=address, options=QUICK) as node:
        revoke(node, "revoked")
        with ReplicatedDict.connect(address, timeout=60) as d, pytest.raises(ValueError, match="unknown whether"):
            d.revert(past, until=until)


@pytest.mark.slow
def test_a_recovery_is_no_gap(tmp_path, now):
    """The directory lacks one log entry there, which has changed no key."""
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        d["gone"] = 1
        d.clear()
        revoke(d, "other")
    with survivors(tmp_path / "d", []) as disks:
        disks.recover()
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        assert d.revert(now(1), until=now(2)) == (1, 0, 0) and d == {"gone": 1}


def test_another_cluster_gets_the_deleted_keys(d, now, tmp_path):
    """Its revisions have nothing to do with those of the archive, so there is no history to check."""
    d["k"] = 1
    d.clear()
    with ReplicatedDict(tmp_path / "other", options=FORGETFUL) as other:
        outrun_watches(other)
        assert other.revert(now(1), until=now(2), other_cluster=True) == (1, 0, 0)


def test_a_key_that_expired_before_the_later_state_was_not_written_again(d, now):
    """The mistake has given it a short ttl."""
    d["k"] = 1
    d.set("k", 2, ttl=0.001)
    wait_until(lambda: now().revision == 3, "the key is removed")
    until = now()
    d["later"] = 1
    assert d.revert(now(1), until=until) == (1, 0, 0) and d["k"] == 1


@pytest.fixture
def let_time_pass(monkeypatch):
    """A function after which a revert takes the time for 1,000 seconds later."""
    later = SimpleNamespace(time=lambda: time.time() + 1000)
    return lambda: monkeypatch.setattr("replidict.api.archive.time", later)


@pytest.mark.parametrize("options", [QUICK, FORGETFUL], ids=["watch", "archive"])
def test_keys_come_back_that_have_expired_by_the_ttl_of_the_mistake(tmp_path, now, let_time_pass, options):
    """The expiry is no later write, but a delete before it is. An `expire` that has ended a key sooner leaves no trace,
    so they come back only on request."""
    with ReplicatedDict(tmp_path / "d", options=options) as d:
        d.update(expired=1, revoked=1)
        d.set("revoked", 2, ttl=600)
        d.set("expired", 2, ttl=0.001)
        wait_until(lambda: d.revision == 4, "the key is removed")
        del d["revoked"]
        outrun_watches(d)
        let_time_pass()
        with pytest.raises(ValueError, match=r"1 key has expired.*later call of expire: 'expired'"):
            d.revert(now(1), until=now(3))
        result = d.revert(now(1), until=now(3), skip_changed=True)
        assert result.skipped == 1 and d == {"expired": 1, "busy": 9} and d.ttl("expired") is None


def test_a_key_whose_ttl_was_removed_is_deleted_after_its_deadline(d, now, let_time_pass, caplog):
    """It would stay for ever. One whose ttl was only extended may be a session in use, so it is named instead."""
    d.set_many({"stripped": 1, "renewed": 1}, ttl=600)
    d["stripped"] = 1
    d.set("renewed", 1, ttl=6000)
    let_time_pass()
    assert d.revert(now(1), until=now(3)) == (0, 0, 1) and d == {"renewed": 1}
    wait_until(lambda: "leaves out 'renewed'" in caplog.text, "the warning is logged")


def beside_a_write(call):
    """Return a function that makes a call with `t`, in a transaction that also writes another key."""

    def run(d):
        with d.transaction() as t:
            call(t)
            t["audit"] = 1

    return run


REVOCATIONS = {
    "delete": lambda d: d.delete("keys/leaked"),
    "delete at a revision": lambda d: d.delete("keys/leaked", revision=1),
    "pop": lambda d: d.pop("keys/leaked", None),
    "typed pop": lambda d: d.sub("keys/", type=int).pop("leaked", None),
    "delete_many": lambda d: d.delete_many(["keys/leaked", "unknown"]),
    "clear": lambda d: d.sub("keys/le", partial=True).clear(),
    "t.delete": beside_a_write(lambda t: t.delete("keys/leaked")),
    "t.pop": beside_a_write(lambda t: t.sub("keys/").pop("leaked", None)),
    "t.delete_many": beside_a_write(lambda t: t.delete_many(["keys/leaked"])),
}


@pytest.mark.parametrize("revocation", REVOCATIONS.values(), ids=REVOCATIONS)
def test_a_key_that_was_deleted_while_missing_comes_back_only_on_request(d, now, revocation):
    """The delete may be a revocation, or a second run of the mistake. One from before the mistake's end is neither."""
    keys = d.sub("keys/")
    keys.update(good=1, leaked=1)
    keys.delete("good")
    keys.delete("good")
    keys.clear()
    past, until = now(1), now(3)
    revocation(d)
    with pytest.raises(ValueError, match=r"^1 key was deleted again while missing.*: 'keys/leaked'\. .*skip_changed"):
        keys.revert(past, until=until)
    assert not keys and keys.revert(past, until=until, skip_changed=True) == (2, 0, 0)


@pytest.mark.parametrize(
    ("cancel", "count"),
    [
        (lambda d: d.queue("jobs/").cancel(1), "1 key was"),
        (lambda d: d.queue("jobs/").cancel("ann"), "1 key was"),
        (lambda d: d.transact(lambda t: d.queue("jobs/").cancel(1, t)), "1 key was"),
        (lambda d: d.queue("jobs/").destroy(), "2 keys were"),
        (lambda d: d.clear(), "2 keys were"),
    ],
    ids=["number", "name", "transaction", "destroy", "clear"],
)
def test_a_job_that_was_cancelled_while_missing_refuses_the_undo(d, now, cancel, count):
    """Otherwise it would come back, and run."""
    d.queue("jobs/").put("remind", unique="ann")
    d.queue("jobs/").put("remind", unique="bob")
    d.clear()
    cancel(d)
    with pytest.raises(ValueError, match=rf"^{count} deleted again while missing.*: 'jobs/0+1'"):
        d.revert(now(2), until=now(3))


def test_a_delete_of_a_missing_key_is_found_before_a_snapshot_of_the_same_revision(d, now, tmp_path):
    """That delete makes no revision, so the replay must begin earlier."""
    d["leaked"] = 1
    d.clear()
    d.delete("leaked")
    (tmp_path / "d/snapshots").mkdir(exist_ok=True)
    d.backup(tmp_path / "d/snapshots" / automatic_name(2, time.time(), extra=False))
    with pytest.raises(ValueError, match="deleted again while missing"):
        d.revert(now(1), until=now(2))


def test_the_delete_of_a_missing_key_makes_no_transaction_too_large(tmp_path):
    """Only a transaction's sole write may have a value that is larger than a command."""
    with ReplicatedDict(tmp_path / "d", options=replace(QUICK, max_command_bytes=100_000)) as d:
        with d.transaction() as t:
            t.delete("draft")
            t["report"] = bytes(200_000)
        assert len(d["report"]) == 200_000


def test_renewing_a_missing_key_is_no_revocation(d, now):
    """That holds for `expire` on the dict, and in a transaction."""
    d["session"] = 1
    d.clear()
    d.expire("session", 60)
    beside_a_write(lambda t: t.expire("session", 60))(d)
    assert d.revert(now(1), until=now(2)) == (1, 0, 0)


def test_a_write_that_only_waits_is_no_revocation(d, now):
    """It has the form of a removal of the key None."""
    d[None] = 1
    d.clear()
    core_of(d).run(Waiter.write, NOTHING, 60)
    assert d.revert(now(1), until=now(2)) == (1, 0, 0)


def test_a_delete_that_was_refused_is_no_revocation(d, now):
    """Its transaction has had a conflict."""
    d["k"] = 1
    d.clear()
    key = encode_key("k")
    assert core_of(d).run(Waiter.write, Prepared(cmd.Transact([(key, 1)], [cmd.Delete(key)]), 1), 60) == [key]
    assert d.revert(now(1), until=now(2)) == (1, 0, 0)


@pytest.mark.parametrize(("value", "error"), [(0, OutOfRange), ("text", TypeError)])
def test_a_delete_beside_a_failed_increment_is_no_revocation(d, now, value, error):
    """Its transaction has written nothing."""
    d.update(k=1, n=value)
    del d["k"]
    with pytest.raises(error), d.transaction() as t:
        t.delete("k")
        t.increment("n", -1, minimum=0, returning=False)
    assert d.revert(now(1), until=now(2)) == (1, 0, 0)


TIED_WRITES = {
    "set": (lambda d, t: t.set("till", 60), "'till'"),
    "increment": (lambda d, t: t.increment("till", -40, returning=False), "'till'"),
    "delete": (lambda d, t: t.delete("till"), "'till'"),
    "put": (lambda d, t: d.queue("mail/").put("refunded", t), "'mail/0+2'"),
    "cancel": (lambda d, t: d.queue("mail/").cancel("reminder", t), "'mail/0+1'"),
}


@pytest.mark.parametrize(("write", "outside"), TIED_WRITES.values(), ids=TIED_WRITES)
def test_an_undo_in_a_sub_dict_splits_a_transaction_only_on_request(d, now, write, outside):
    """The refusal names the keys on both sides. Once the inside is undone, a repetition has nothing to refuse."""
    accounts = d.sub("accounts/")
    d.queue("mail/").put("pay", unique="reminder")
    d.update({"accounts/ann": 100, "till": 100})
    with d.transaction() as t:
        t["accounts/ann"] += 40
        write(d, t)
    d["later"] = 1
    past, until = now(2), now(3)
    with pytest.raises(ValueError, match=rf"^Transactions changed 'accounts/ann' together with 1 key .*: {outside}\. "):
        accounts.revert(past, until=until)
    assert accounts["ann"] == 140 and sum(d.revert(past, until=until, dry_run=True)) == 2
    assert accounts.revert(past, until=until, skip_changed=True) == (0, 1, 0)
    assert accounts.revert(past, until=until) == (0, 0, 0)


def test_transactions_that_an_undo_does_not_split_refuse_nothing(d, now):
    """They are before or after its range, lie on one side of the prefix, or only read the other side."""
    d.transact(lambda t: t.update({"users/ada": 1, "users/bob": 1, "count": 2}))
    d.transact(lambda t: t.update({"users/ada": t["count"], "users/bob": 2}))
    d.transact(lambda t: t.update({"orders/1": t["users/bob"], "count": 3}))
    d.transact(lambda t: t.update({"users/eve": 1, "count": 4}))
    assert d.sub("users/").revert(now(1), until=now(3)) == (0, 2, 0)


def test_one_refusal_lists_all_its_reasons(d, now):
    """So one more run is enough."""
    users = d.sub("users/")
    users.update(ada=1, bob=1, eve=1)
    with d.transaction() as t:
        t.sub("users/").clear()
        t["count"] = 0
    users["ada"] = 2
    users.delete("bob")
    with pytest.raises(ValueError, match=r"again since .*'users/ada'.* while missing.*'users/bob'.* outside .*'count'"):
        users.revert(now(1), until=now(2))
    assert users.revert(now(1), until=now(2), skip_changed=True) == (2, 0, 0)


def test_an_undo_fetches_large_batches_unless_the_values_may_have_grown(d, now, monkeypatch):
    """Keys that are as in the later state take two queries per thousand. Of the others, only a few are in memory."""
    d.update({f"k{number}": 0 for number in range(2500)})
    d.clear()
    answers = []

    def recording(*arguments, **how):
        answers.append((yield from ask_query(*arguments, **how)))
        return answers[-1]

    monkeypatch.setattr("replidict.calls.revert.ask_query", recording)
    past, until = now(1), now(2)
    assert d.revert(past, until=until, dry_run=True) == (2500, 0, 0) and len(answers) == 7
    d.update({f"k{number}": "larger" for number in range(200)})
    assert d.revert(past, until=until, dry_run=True, skip_changed=True).skipped == 200
    assert max(len(answer.rows) for answer in answers) <= 32


def test_two_undos_at_once_both_succeed(d, now):
    """A key that gets its earlier state during the call doesn't count as changed."""
    d.set_many({"a": 1, "b": 1}, ttl=600)
    d.clear()
    past, until = now(1), now(2)
    result = undo_disturbed(d, past, until, lambda: d.revert(past, until=until))
    assert (result, result.skipped) == ((0, 0, 0), 0) and d == {"a": 1, "b": 1}


@pytest.mark.parametrize("dry_run", [False, True])
def test_a_refusal_names_ten_keys_and_the_total(d, now, dry_run):
    """A dry run is refused like the real one."""
    d.update(dict.fromkeys(range(1500), "bad"))
    until = now()
    d.update(dict.fromkeys(range(1500), "good"))
    with pytest.raises(ValueError, match=r"^1,500 keys have .*: 0, 1, 2, 3, 4, 5, 6, 7, 8, 9 and 1,490 more\. "):
        d.revert(now(0), until=until, dry_run=dry_run)


def test_keys_that_an_undo_would_not_write_refuse_nothing(d, now, let_time_pass):
    """A session has expired by itself and was created again, and a running process keeps updating its key."""
    with d.lease(600) as lease:
        d.set("session", 1, ttl=600)
        d.set("service", 1, lease=lease)
        d["k"] = 1
        past = now()
        d.delete_many(["session", "k"])
        d.set("service", 2, lease=lease)
        until = now()
        d["session"] = 3
        d.set("service", 3, lease=lease)
        let_time_pass()
        assert d.revert(past, until=until) == (1, 0, 0) and d == {"session": 3, "service": 3, "k": 1}


def test_deleted_jobs_come_back_beside_later_ones(d, now):
    """They keep their priority, and a job that was put after the mistake stays."""
    jobs = d.queue("jobs/")
    jobs.put("lost", priority=2)
    past = now()
    d.clear()
    until = now()
    jobs.put("later", priority=1)
    assert d.revert(past, until=until) == (1, 0, 0)
    assert {job.value: job.priority for job in jobs.scan()} == {"lost": 2, "later": 1}


def test_an_undo_does_not_end_in_the_future(d, now):
    """Such a time probably has the wrong time zone, and would also undo the good writes after the mistake."""
    d["k"] = 1
    past = now()
    d["k"] = 2
    d["good"] = 3
    with pytest.raises(ValueError, match="in the future"):
        d.revert(past, until=now(datetime.now(UTC) + timedelta(hours=1)))
    assert d == {"k": 2, "good": 3}
    assert d.revert(past, until=now(datetime.now(UTC) + timedelta(seconds=5))) == (0, 1, 1)


def test_slips_are_refused(d, now):
    """Swapped states, a revision in place of a state, and `skip_changed` without `until` change nothing."""
    d["k"] = 1
    with pytest.raises(ValueError, match="swap"):
        d.revert(now(1), until=now(0))
    with pytest.raises(TypeError, match=r"until= needs what Archive\.at returns"):
        d.revert(now(0), until=1)
    with pytest.raises(ValueError, match="needs until="):
        d.revert(now(0), skip_changed=True)
    assert d == {"k": 1}


def test_the_result_is_three_numbers_and_shows_what_was_skipped(d, now):
    """Programs unpack and compare the result, so `skipped` is no part of the tuple."""
    d["k"] = 1
    d["k"] = 2
    result = d.revert(now(0), until=now(1), skip_changed=True)
    assert [*result] == [0, 0, 0] and repr(result) == "Reverted(added=0, changed=0, deleted=0, skipped=1)"


# -- random histories -------------------------------------------------------------------------------------------------


class Stored(NamedTuple):
    """A key of the model."""

    value: int
    ttl: int | None
    write: int
    """The number of the step that has written the key."""


def visible(stored):
    """Return what a program can see of a key, which may be absent."""
    return stored and (stored.value, stored.ttl)


class Model:
    """Makes random changes to a dict, and the same ones to a plain `dict`."""

    KEYS = ("a", "b", "c", "d", "e", "f", 7, (8,))

    def __init__(self, d, seed):
        self.d = d
        self.random = Random(seed)
        self.keys = {}
        self.written = set()  # the keys that were written since the last mark
        self.steps = 0

    def change(self, most):
        for _ in range(self.random.randint(0, most)):
            self.steps += 1
            steps = [self.set, self.set, self.delete, self.expire, self.transact, self.let_expire, self.revoke]
            self.random.choice(steps)(self.random.choice(self.KEYS))

    def random_ttl(self):
        """No two steps choose the same ttl, and none ends during the test."""
        return self.random.choice([None, None, 10_000 * self.steps])

    def set(self, key, target=None):
        self.written.add(key)
        self.keys[key] = stored = Stored(self.random.randrange(2), self.random_ttl(), self.steps)
        (self.d if target is None else target).set(key, stored.value, ttl=stored.ttl)

    def delete(self, key, target=None):
        self.keys.pop(key, None)
        (self.d if target is None else target).pop(key, None)

    def expire(self, key):
        if key in self.keys:
            self.keys[key] = self.keys[key]._replace(ttl=self.random_ttl())
            self.d.expire(key, self.keys[key].ttl)

    def revoke(self, key):
        self.set(key)
        self.delete(key)

    def let_expire(self, key):
        self.written.add(key)
        self.keys.pop(key, None)
        revision = self.d.set(key, 0, ttl=0.001)
        wait_until(lambda: self.d.revision > revision, "the key has expired")
        return revision

    def transact(self, _):
        with self.d.transaction() as t:
            for key in self.random.sample(self.KEYS, 3):
                self.random.choice([self.set, self.delete])(key, t)

    def mark(self):
        """Return the present revision and keys. The writes that follow keep later `expire` calls out of that state."""
        revision = self.d.revision
        self.d["mark"] = None
        del self.d["mark"]
        self.written.clear()
        return revision, self.keys.copy()

    def assert_matches(self):
        found = {key: (value, (ttl := self.d.ttl(key)) and round(ttl, -4)) for key, value in self.d.items()}
        assert found == {key: visible(stored) for key, stored in self.keys.items()}


class Interrupted(Exception):
    """Ends an undo between two of its commands."""


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 60 * tiers.EFFORT))])
def test_an_undo_does_what_a_plain_model_does(d, now, monkeypatch, seed):
    """A random mistake is followed by random writes. The undo is interrupted, and repeated while others write."""
    monkeypatch.setattr("replidict.calls.revert.KEYS_AT_ONCE", 1)
    monkeypatch.setattr("replidict.calls.revert.SLACK_MS", 600_000)  # the machine may be slow
    model = Model(d, seed)
    model.change(16)
    first, before = model.mark()
    model.change(8)
    short_lived = model.random.sample(Model.KEYS, model.random.randrange(2))  # they expire just after the later state
    revisions = [model.let_expire(key) for key in short_lived]
    marked, after = model.mark()
    last = min([marked, *revisions])
    model.change(4)
    past, until = now(first), now(last)
    mistaken = [key for key in Model.KEYS if key in short_lived or visible(before.get(key)) != visible(after.get(key))]

    def still_to_undo():
        """Return the keys that an undo should write, and those that it should skip."""
        wrong = {key for key in mistaken if visible(model.keys.get(key)) != visible(before.get(key))}
        changed_again = {key for key in wrong if key in model.written or model.keys.get(key) != after.get(key)}
        return wrong - changed_again, changed_again

    def put_back(keys):
        model.written.update(keys)
        for key in keys:
            model.keys.pop(key, None)
            if key in before:
                model.keys[key] = before[key]._replace(write=-1)

    # Without `skip_changed`, a single key that has changed again refuses everything.
    undoable, changed_again = still_to_undo()
    if changed_again:
        with pytest.raises(ValueError, match=f"^{len(changed_again)} keys? ha"):
            d.revert(past, until=until)
        model.assert_matches()

    # The first attempt ends after one key.
    if undoable:
        core = core_of(d)
        plan = reverting(core, past, until, skip_changed=True)
        core.run(plan.compare, 60)
        with pytest.raises(Interrupted):
            core.run(plan.write, 60, Mock(side_effect=Interrupted))
        put_back([decode_key(plan.differences[0].key)])
        model.assert_matches()
        model.change(2)

    # The second one does the rest, except for the keys that others change while it runs.
    planned, changed_again = still_to_undo()
    result = undo_disturbed(d, past, until, lambda: model.change(2), skip_changed=True)
    undoable, changed_later = still_to_undo()
    written = planned & undoable
    added = written - model.keys.keys()
    deleted = written - before.keys()
    assert result == (len(added), len(written - added - deleted), len(deleted))
    assert result.skipped == len(changed_again | (planned & changed_later))
    put_back(written)
    model.assert_matches()
