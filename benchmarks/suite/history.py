"""What the local history costs: the default options compared with `Options(snapshot_retain=0)`."""

from __future__ import annotations

from statistics import fmean

from benchmarks.results import Row
from benchmarks.settings import Measured, Settings, complaints
from benchmarks.suite.benchmark import Benchmark

WITHOUT_HISTORY = "replidict, snapshot_retain=0"


def measure(settings: Settings) -> Measured:
    """Two clusters take short turns, because the difference is smaller than a machine's drift. The figures are means,
    so that they include the rare moments at which the history is written."""
    with (
        settings.cluster(pinned=True) as default,
        settings.cluster(pinned=True, options={"snapshot_retain": 0}) as without,
    ):
        clients = [("replidict", default.at("leader")), (WITHOUT_HISTORY, without.at("leader"))]
        for threads in (1, 64):
            rates: dict[str, list[float]] = {name: [] for name, _ in clients}
            for _ in range(settings.pick(40, 1)):
                clients.reverse()
                for name, client in clients:
                    found = client.call("writes", threads=threads, seconds=0.2)
                    rates[name].append(found["per s"])
                    yield from complaints(name, found)
            for name, each in rates.items():
                yield Row(name, {"threads": threads}, {"per s": fmean(each), "mean us": threads * 1e6 / fmean(each)})


BENCHMARK = Benchmark(
    "history",
    "The local history, on the leader of three nodes",
    measure,
    compare=("per s",),
    against=(WITHOUT_HISTORY,),
)
