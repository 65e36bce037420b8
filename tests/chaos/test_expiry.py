"""The chaos test of expiry: its checker finds errors, and a short run on real processes finds none."""

from pathlib import Path

import pytest

from tests.chaos import expiry
from tests.chaos.check_expiry import Granted, Stored, check_kept, check_keys, check_leases

pytestmark = pytest.mark.slow

KEY = Stored("k", 2.0, call=10.0, ret=10.2)


def no_time_without_leader(since: float, until: float) -> float:
    """There is always a leader, so the time without one is 0."""
    return 0.0


@pytest.mark.parametrize(
    ("went", "what"),
    [
        (12.3, None),
        (11.9, "went 1.900 s after it was asked for"),
        (12.8, "went 0.60 s late"),
        (None, "never went"),
    ],
)
def test_keys_that_expire_early_or_late_are_found(went: float | None, what: str | None) -> None:
    """It is an error if a key expires before its ttl is over, more than half a second after that, or never."""
    found = check_keys([KEY], {} if went is None else {"k": went}, [], 100.0, no_time_without_leader)
    assert found.violations == [] if what is None else what in found.violations[0]


def test_without_a_leader_keys_may_expire_late() -> None:
    """Without a leader, keys may stay until half a second after the next election, and are reported separately."""
    for went, wrong in ((14.0, 0), (14.8, 1)):
        found = check_keys([KEY], {"k": went}, [11.0], 100.0, lambda since, until: 2.0)
        assert len(found.violations) == wrong
        assert found.late == [] and len(found.late_disturbed) == 1


def test_what_was_not_acknowledged_may_be_missing() -> None:
    """A write whose outcome is unknown may be missing. If it was applied, its key must not expire early."""
    unknown = Stored("k", 2.0, call=10.0, ret=None)
    assert check_keys([unknown], {}, [], 100.0, no_time_without_leader).violations == []
    assert check_keys([unknown], {"k": 11.0}, [], 100.0, no_time_without_leader).violations
    assert check_keys([KEY], {}, [], 12.0, no_time_without_leader).violations == [], "the watchers had stopped"


def test_leases_that_end_wrongly_are_found() -> None:
    """A lease must not end or be reported lost while its holder lives, and must end in time after its death."""
    # Both leases have the key "l" and a ttl of 5, and were granted at time 10. One's holder died at time 20.
    living = Granted("l", 5.0, 10.0, None)
    dead = Granted("l", 5.0, 10.0, 20.0)

    # The arguments are the leases, when each key vanished, the leases reported lost, and the end of the run.
    assert check_leases([living], {}, [], 100.0, no_time_without_leader) == []
    assert "though its holder lived" in check_leases([living], {"l": 30.0}, [], 100.0, no_time_without_leader)[0]
    assert "is lost" in check_leases([living], {}, ["l"], 100.0, no_time_without_leader)[0]
    assert check_leases([dead], {"l": 25.0}, [], 100.0, no_time_without_leader) == []
    assert "though its holder lived" in check_leases([dead], {"l": 19.0}, [], 100.0, no_time_without_leader)[0]
    assert "5.60 s after its holder's death" in check_leases([dead], {"l": 25.6}, [], 100.0, no_time_without_leader)[0]
    assert "never went" in check_leases([dead], {}, [], 100.0, no_time_without_leader)[0]

    # A key that was made permanent at revision 5 must not expire at a later revision.
    assert check_kept({"k": 5}, {}) == check_kept({"k": 5}, {"k": 4}) == []
    assert check_kept({"k": 5}, {"k": 6})


@pytest.mark.exhaustive
def test_a_short_run(tmp_path: Path) -> None:
    """While leaders are killed and paused, no key expires early, every key expires, and the leases of living processes
    last (guarantee: Safe expiry and locks)."""
    summary = expiry.run(tmp_path, seconds=4.0, ttls=(0.5, 1.0), paused=0.7, late_allowed=True)
    assert summary["violations"] == []
    assert summary["keys with a ttl"] > 15 and summary["kills of the leader"] >= 1
