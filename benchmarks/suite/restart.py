"""How long a restarted node takes to answer the first local read, by the number of keys."""

from time import perf_counter

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings
from benchmarks.reports.results import Note, Row

FIRST = "key-00000000"


def measure(settings: Settings) -> Measured:
    for keys in settings.pick((100_000, 1_000_000), (2_000,)):
        for system in settings.with_peers("etcd"):
            with settings.cluster(system, 1) as cluster:
                member = cluster.members[0]
                member.client.call("load", keys=keys, piece=1_000)
                member.kill()
                start = perf_counter()
                member.start(first_key=FIRST)
                greeting = member.client.wait_started()
                figures = {"first read s": perf_counter() - start, "CPU s": cluster.cpu_seconds()}
                if system == "replidict":
                    figures |= {
                        "import and open s": greeting["opened"],
                        "import to first read s": greeting["first_read"],
                    }
            yield Row(system, {"keys": keys}, figures)
    yield Note(
        "killed with SIGKILL; from starting the process, with Python's own start and imports, to the first value"
    )


BENCHMARK = Benchmark(
    "restart",
    "Restart to the first local read, one node",
    measure,
    compare=("first read s", "CPU s"),
    against=("etcd",),
)
