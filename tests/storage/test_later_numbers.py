"""After a restore or a recovery, revisions and lock tokens are higher than all that were given before."""

import time

from replidict import ReplicatedDict
from replidict.storage import schema
from replidict.storage.schema import NUMBERS_PER_SECOND, later_number


def test_restores_in_quick_succession(tmp_path):
    """Each restored dict begins above what the previous one has used, within the same second."""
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
    """It goes back to before the first one, but the archive shows which numbers have been used since."""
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
    """The number is never ahead of the clock, where the next restore could give it again."""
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
    """Two restores of a backup from the future don't get the same numbers either."""
    known = int(time.time() + 86_400) * NUMBERS_PER_SECOND
    numbers = {later_number(known) for _ in range(5)}
    assert len(numbers) == 5 and min(numbers) >= known + NUMBERS_PER_SECOND
