"""A follower that lacks 100,000 log entries gets them from the leader's log, while writes go on.

Batching is turned off and the whole log is kept, so that every missed write is a log entry of its own. The time runs
from the start of the follower's process.
"""

from __future__ import annotations

from benchmarks.processes import TIMEOUT, Child
from benchmarks.results import Note, Row
from benchmarks.settings import Measured, Settings, complaints
from benchmarks.suite.behind import come_back
from benchmarks.suite.benchmark import Benchmark


def measure(settings: Settings) -> Measured:
    entries = settings.pick(100_000, 1_000)
    behind = 0

    def fall_behind(clients: list[Child]) -> None:
        nonlocal behind
        # Write on both remaining nodes, because each has only a limited number of commands in flight.
        jobs = [
            client.submit("advance", entries=entries, threads=16, seconds=settings.pick(100.0, 3.0))
            for client in clients
        ]
        behind = max(job.result(TIMEOUT) for job in jobs)

    # Keep more of the log than by default, or the follower would get a snapshot (see `snapshot`). Don't combine writes
    # into batches, or it would take minutes to write so many log entries.
    options = {"log_retain": 2 * entries, "max_command_bytes": 1}
    with settings.cluster(options=options) as cluster:
        figures, load = come_back(cluster, fall_behind, threads=4, seconds=settings.pick(8.0, 0.5))
    figures |= {"writes per s meanwhile": load["per s"], "worst write ms": load["max ms"]}
    yield Row("replidict", {"nodes": 3}, {"log entries behind": float(behind), **figures})
    yield from complaints("replidict", load)
    yield Note(
        f"Options(log_retain={2 * entries}, max_command_bytes=1), so that each write is a log entry of its own and all "
        "are kept; 4 threads write on the leader meanwhile"
    )


BENCHMARK = Benchmark("catchup", "A follower far behind catches up from the log", measure)
