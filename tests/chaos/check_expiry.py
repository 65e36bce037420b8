"""Checks that keys with a ttl and leases expire neither early nor late, and that nothing else expires.

Pure functions. All times are in seconds, by the same clock.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf

LATE_AT_MOST = 0.5  # seconds that a key may remain after its ttl, while there is a leader
NEAR = 3.0  # keys that expire within this many seconds after a kill or pause of the leader are counted separately


@dataclass(frozen=True)
class Stored:
    """A key that was stored with a ttl."""

    key: str
    ttl: float
    call: float
    """The time just before the call."""
    ret: float | None
    """When the write was acknowledged, or None if it was not."""


@dataclass(frozen=True)
class Granted:
    """A lease and a key that is attached to it."""

    key: str
    ttl: float
    call: float
    died: float | None
    """The time just before its process was killed, or None if it was not killed."""


@dataclass
class Expired:
    """The result of `check_keys`."""

    violations: list[str] = field(default_factory=list)
    early: float = inf
    """The smallest time by which a key outlived its ttl, in seconds. It is negative if a key expired early."""
    late: list[float] = field(default_factory=list)
    """How many seconds after their ttl the keys expired, except those in `late_disturbed`."""
    late_disturbed: list[float] = field(default_factory=list)
    """The same for keys that may have been delayed by a kill or a pause of the leader."""


type Leaderless = Callable[[float, float], float]
"""Returns the longest time without a leader between two times, in seconds."""


def disturbed(due: float, disturbances: Sequence[float]) -> bool:
    """Whether the leader was killed or paused shortly before the time `due`."""
    at = bisect_right(disturbances, due + LATE_AT_MOST) - 1
    return at >= 0 and disturbances[at] > due - NEAR


def is_late(due: float, went: float | None, looked_until: float, leaderless: Leaderless) -> bool:
    """Whether a key expired later than allowed, or had not expired when the watchers stopped."""
    end = looked_until if went is None else went
    return end > due + LATE_AT_MOST + leaderless(due, end)


def check_keys(
    stored: Iterable[Stored],
    gone: Mapping[str, float],
    disturbances: Sequence[float],
    looked_until: float,
    leaderless: Leaderless,
    *,
    late_allowed: bool = False,
) -> Expired:
    """Check that each key expired in time, and no sooner than its ttl after the call. `gone` says when the first
    watcher saw a key expire."""
    found = Expired()
    for each in stored:
        went = gone.get(each.key)
        if went is not None:
            found.early = min(found.early, went - each.call - each.ttl)
            if went < each.call + each.ttl:
                found.violations.append(
                    f"{each.key} with a ttl of {each.ttl:g} s went {went - each.call:.3f} s after it was asked for"
                )
        if each.ret is None:
            continue
        due = each.ret + each.ttl
        near = disturbed(due, disturbances)
        if went is not None:
            (found.late_disturbed if near else found.late).append(went - due)
        if is_late(due, went, looked_until, leaderless) and (went is None or not late_allowed):
            when = "never went" if went is None else f"went {went - due:.2f} s late"
            without = leaderless(due, looked_until if went is None else went)
            found.violations.append(
                f"{each.key} with a ttl of {each.ttl:g} s {when}, of which {without:.2f} s had no leader"
            )
    return found


def check_leases(
    leases: Iterable[Granted],
    gone: Mapping[str, float],
    lost: Iterable[str],
    looked_until: float,
    leaderless: Leaderless,
    *,
    late_allowed: bool = False,
) -> list[str]:
    """Check that no lease ends while its process lives, and that each ends in time after its process has died."""
    wrong = []
    living_lost = set(lost)
    for each in leases:
        went = gone.get(each.key)
        died = each.died
        if each.key in living_lost:
            wrong.append(f"the lease of {each.key} is lost, says its holder")
        if died is None or (went is not None and went < died):
            if went is not None:
                wrong.append(
                    f"{each.key} went, {went - each.call:.2f} s after its lease was granted, though its holder lived"
                )
            continue
        if is_late(died + each.ttl, went, looked_until, leaderless) and (went is None or not late_allowed):
            when = "never went" if went is None else f"went {went - died:.2f} s after"
            wrong.append(f"{each.key} of a lease of {each.ttl:g} s {when} its holder's death")
    return wrong


def check_kept(kept: Mapping[str, int], gone: Mapping[str, int]) -> list[str]:
    """Check that no key expired after it had been made permanent. Both arguments map keys to revisions."""
    return [
        f"{key} was made permanent at revision {revision}, and went at {gone[key]}"
        for key, revision in kept.items()
        if gone.get(key, 0) > revision
    ]
