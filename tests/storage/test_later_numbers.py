"""After a restore or a recovery, revisions and lock tokens are higher than all that were given before."""

import time

from replidict import ReplicatedDict
from replidict.storage import schema
from replidict.storage.schema import NUMBERS_PER_SECOND, later_number


def test_restores_in_quick_succession(tmp_path):
    """If one backup is restored three times in quick succession, each dict's revisions and lock tokens are higher than
    those of the previous one.
    """
    with ReplicatedDict(tmp_path / "original") as d:
        d["key"] = 0
        d.backup(tmp_path / "backup")
    for name in "abc":
        ReplicatedDict.restore(tmp_path / "backup", tmp_path / name)
    revisions = []
    tokens = []
    for name in "abc":
        with ReplicatedDict(tmp_path / name) as d:
            for _ in range(3):
                with d.lock("billing") as held:
                    revisions.append(d.set("key", name))
                    tokens.append(held.token)
    assert revisions == sorted(set(revisions)) and tokens == sorted(set(tokens))


def test_a_second_restore_after_one_under_a_clock_that_was_ahead(tmp_path, monkeypatch):
    """A first restore ran under a clock that was years ahead. A second restore, to an earlier point, still continues
    with higher revisions and lock tokens, because the archive shows which ones were used.
    """
    archive = tmp_path / "archive"
    numbers = []

    def use(name):
        with ReplicatedDict(tmp_path / name, archive=archive) as d, d.lock("billing") as held:
            numbers.append((d.set("key", name), held.token))

    use("original")
    with monkeypatch.context() as patched:
        patched.setattr(schema, "_number_of_now", lambda: int(time.time() + 10**8) * NUMBERS_PER_SECOND)
        ReplicatedDict.restore(archive, tmp_path / "first")
    use("first")
    ReplicatedDict.restore(archive, tmp_path / "second", at=numbers[0][0])
    use("second")
    assert all(first < second for first, second in zip(numbers[1], numbers[2], strict=True))


def test_a_backup_of_a_dict_that_was_just_restored(monkeypatch):
    """`later_number` waits instead of returning a number that is ahead of the clock, which the next restore could
    return again.
    """
    now = 1_800_000_000 * 10**9

    def sleep(seconds):
        nonlocal now
        now += round(seconds * 1e9)

    with monkeypatch.context() as patched:
        patched.setattr("replidict.storage.schema.time", type("Time", (), {"time_ns": lambda: now, "sleep": sleep}))
        known = later_number(0)
        first = later_number(known)
        sleep(0.001)
        assert known + NUMBERS_PER_SECOND <= first < later_number(0)


def test_a_clock_that_is_behind():
    """If the clock is behind the highest known number, `later_number` still returns a higher one, and a different one
    each time.
    """
    known = int(time.time() + 86_400) * NUMBERS_PER_SECOND
    numbers = {later_number(known) for _ in range(5)}
    assert len(numbers) == 5 and min(numbers) >= known + NUMBERS_PER_SECOND
