"""Keys with a ttl and leases on every node, while leaders are killed and paused.

The chaos test begins without faults. Then leaders are killed, one every two seconds, then they are paused for three
seconds each, and finally leaders are killed while one node's process runs two busy loops. These are violations: a key
expires before its ttl is over, counted from before the call, or more than half a second after that although there is a
leader; a lease ends while its process lives, or doesn't end in time after its death; a key expires after it was made
permanent.
"""

import threading
import time
from bisect import bisect_left, bisect_right
from itertools import pairwise
from pathlib import Path
from typing import Any

from replidict import LeaseLost, ReplicatedDict
from tests.chaos.account import distribution
from tests.chaos.check_expiry import NEAR, Granted, Leaderless, Stored, check_kept, check_keys, check_leases
from tests.chaos.faults import longest_gap
from tests.chaos.run import ChaosTest
from tests.chaos.work import Journals, Work
from tests.support.processes import leader

TTLS = (0.5, 1.0, 3.0, 6.0)
LEASE_TTL = 10.0  # the default
EVERY = 2.0  # seconds between two kills
PAUSED = 3.0
THREADS = 2  # threads that store keys, in each process
PAUSE = 0.1  # mean number of seconds between two keys of a thread

# -- in the process of a node ---------------------------------------------------------------------------------------


def begin(work: Work, ttls: list[float]) -> None:
    """Start a watch of all keys, a thread that holds a lease, and threads that store keys."""
    work.start(Work.follow, "everything", work.d.watch(), watcher=True)
    work.start(hold, watcher=True)
    work.start(store, ttls, threads=THREADS)


def store(work: Work, ttls: list[float]) -> None:
    """Store new keys with a ttl. Some are made permanent before they expire."""
    for name in work.rounds(PAUSE):
        key = f"t {name}"
        ttl = work.rng.choice(ttls)
        kept = ttl > 2 and work.rng.random() < 0.1
        kind = "keep" if kept else "store"
        result = work.call(kind, {"key": key, "ttl": ttl}, work.d.set, key, 1, ttl=ttl, timeout=5)
        if kept and result.error is None:
            work.call("make permanent", {"key": key}, work.d.set, key, 1, timeout=1)


def hold(work: Work) -> None:
    """Hold a lease with a key while this process lives, and note in the journal if it is lost."""
    key = f"l {work.name}"
    lease = None
    while lease is None and not work.stopping.is_set():
        try:
            lease = work.d.lease(LEASE_TTL)
            work.call("lease", {"key": key, "ttl": LEASE_TTL}, work.d.set, key, 1, lease=lease)
        except Exception as error:  # noqa: BLE001 -- a node that has just been opened may have no leader yet
            work.note("no lease", error=str(error))
    while lease is not None and not work.over.is_set():
        try:
            lease.check()
        except LeaseLost as error:
            work.note("lost", key=key, error=str(error))
            break
        work.over.wait(0.05)


def hog(d: ReplicatedDict[Any, Any], seconds: float) -> None:
    """Run two pure-Python busy loops in this process for `seconds`."""
    end = time.monotonic() + seconds

    def busy() -> None:
        while time.monotonic() < end:
            sum(range(1000))

    for _ in range(2):
        threading.Thread(target=busy, daemon=True).start()


# -- the chaos test -------------------------------------------------------------------------------------------------


class Disturbances:
    """Kills and pauses leaders, and records when."""

    def __init__(self, chaos: ChaosTest) -> None:
        self._nodes = chaos.nodes
        self._say = chaos.say
        self.deaths: dict[int, float] = {}
        self.times: list[float] = []
        self.pauses = 0

    def kill(self) -> None:
        """Kill the leader, start it again, and wait until it is ready."""
        victim = leader(self._nodes)
        at = time.monotonic()
        self.deaths[victim.pid] = at
        self.times.append(at)
        victim.kill()
        victim.start(wait=False)
        self._say(f"killed the leader, {victim.path.name}")
        victim.do("wait_ready", 30)
        time.sleep(max(at + EVERY - time.monotonic(), 0.0))

    def pause(self, seconds: float) -> None:
        """Pause the leader's process, and afterwards leave the cluster alone for as long."""
        victim = leader(self._nodes)
        self.times.append(time.monotonic())
        self.pauses += 1
        self._say(f"paused the leader, {victim.path.name}")
        victim.pause()
        time.sleep(seconds)
        victim.resume()
        # When it resumes, another election may delay its requests.
        self.times.append(time.monotonic())
        time.sleep(seconds)

    def hog(self, seconds: float) -> None:
        """Run two busy loops in a follower's process, and kill leaders meanwhile."""
        hogged = next(node for node in self._nodes if node is not leader(self._nodes))
        self._say(f"two busy loops in {hogged.path.name}")
        hogged.do("run", __name__, "hog", seconds)
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            if leader(self._nodes) is hogged:
                self.times.append(time.monotonic())
                hogged.call("transfer_leadership")  # don't kill this process: its lease must not end
            else:
                self.kill()


def run(
    root: Path, *, seconds: float, ttls: tuple[float, ...] = TTLS, paused: float = PAUSED, late_allowed: bool = False
) -> dict[str, Any]:
    """Run the chaos test and return its summary. If `late_allowed`, a key that expires too late is no violation."""
    with ChaosTest(__name__, root, ttls=ttls) as chaos:
        disturbances = Disturbances(chaos)
        time.sleep(0.2 * seconds)
        while chaos.elapsed < 0.6 * seconds:
            disturbances.kill()
        while chaos.elapsed < 0.8 * seconds:
            disturbances.pause(paused)
        disturbances.hog(0.2 * seconds)
        chaos.finish(settle=max(ttls) + 2.0)
    return chaos.summary(checked(chaos, disturbances, late_allowed))


def without_leader(noted: Journals) -> Leaderless:
    """Return a function that estimates how long there was no leader: the longest time in which no call was
    acknowledged. While there is a leader, some call always is."""
    moments = sorted(call.ret for call in noted.calls if call.ok and call.ret is not None)

    def longest(since: float, until: float) -> float:
        inside = moments[bisect_left(moments, since) : bisect_right(moments, until)]
        return longest_gap(since, [*inside, until])

    return longest


def checked(chaos: ChaosTest, disturbances: Disturbances, late_allowed: bool) -> dict[str, Any]:
    """Add all violations to the chaos test, and return the figures for the summary."""
    noted = chaos.noted
    leases = [
        Granted(call.what["key"], call.what["ttl"], call.call, disturbances.deaths.get(call.pid))
        for call in noted.acknowledged("lease")
    ]
    # A restarted node ends the leases of its previous process, so their keys are deleted before they expire.
    orphans = {each.key for each in leases if each.died is not None}
    gone: dict[str, float] = {}
    gone_at: dict[str, int] = {}
    for note in noted.notes_of("change"):
        revision, _, events = note.what["change"]
        for key in [key for kind, key, *_ in events if kind == "expire" or (kind == "delete" and key in orphans)]:
            gone.setdefault(key, note.at)
            gone_at[key] = revision
    stored = [
        Stored(call.what["key"], call.what["ttl"], call.call, call.ret if call.ok else None)
        for call in noted.of("store")
        if not call.surely_not
    ]
    lost = [note.what["key"] for note in noted.notes_of("lost")]
    looked_until = max((note.at for note in noted.notes_of("read")), default=0.0)
    leaderless = without_leader(noted)
    found = check_keys(stored, gone, disturbances.times, looked_until, leaderless, late_allowed=late_allowed)
    chaos.violations += found.violations
    chaos.violations += check_leases(leases, gone, lost, looked_until, leaderless, late_allowed=late_allowed)
    permanent = {call.what["key"]: call.value for call in noted.acknowledged("make permanent")}
    chaos.violations += check_kept(permanent, gone_at)
    return {
        "keys with a ttl": len(stored),
        "went": len(gone),
        "earliest, ms after its ttl": round(found.early * 1e3, 2),
        "late, undisturbed": distribution(found.late),
        "late, near a kill or a pause of the leader": distribution(found.late_disturbed),
        "longest without any acknowledged write, near a kill or a pause": distribution(
            leaderless(at, at + NEAR) for at in disturbances.times
        ),
        "leases": len(leases),
        "leases whose holder lived to the end": sum(each.died is None for each in leases),
        "made permanent": len(permanent),
        "kills of the leader": len(disturbances.deaths),
        "between two kills": distribution(b - a for a, b in pairwise(disturbances.deaths.values())),
        "pauses of the leader": disturbances.pauses,
    }
