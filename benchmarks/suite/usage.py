"""What `usage` does to the writes of a leader with a million keys."""

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.clusters import address_of, connected
from benchmarks.harness.settings import Measured, Settings
from benchmarks.reports.results import Note, Row


def measure(settings: Settings) -> Measured:
    keys = settings.pick(1_000_000, 5_000)
    with settings.cluster() as cluster:
        cluster.at("leader").call("load_groups", keys=keys)
        for follower in cluster.followers():
            follower.client.call("barrier")
        leader = cluster.at("leader")
        with connected(address_of(leader), copy=False) as client:
            for groups, prefix in ((1, ""), (keys, "users/")):
                for where, caller in (("the leader", leader), ("a program without a copy", client)):
                    term = leader.call("status")["term"]
                    leader.call("begin_new_keys")
                    seconds = caller.call("usage_seconds", prefix=prefix)
                    figures = {"usage() s": seconds, **leader.call("end_new_keys")}
                    figures["elections"] = leader.call("status")["term"] - term
                    leader.call("begin_new_keys")
                    figures["longest without usage() ms"] = leader.call("end_new_keys", after=min(seconds, 5.0))[
                        "longest write ms"
                    ]
                    yield Row("replidict", {"groups": groups, "called by": where}, figures)
    yield Note(f"{keys:,} keys. One thread on the leader adds and deletes a key in turn, without a pause")
    yield Note("CPU: the most that the leader's process computed during one write, including while that waited")
    yield Note("without usage(): the longest write in up to five seconds")


BENCHMARK = Benchmark("usage", "usage() of a million keys, and how it delays writes, on three nodes", measure)
