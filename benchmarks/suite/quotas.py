"""What a write costs if it evicts a key, and what setting a quota over a million keys does to a cluster."""

from contextlib import ExitStack
from statistics import median
from tempfile import TemporaryDirectory
from time import process_time

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings
from benchmarks.reports.results import Note, Row
from benchmarks.suite.programs.counting import VALUE, open_dict

WRITES = 512


def measure_writes(settings: Settings, many: int) -> Measured:
    """The cases take turns, so that a change in the machine's load affects them all."""
    cases = [(1000, 0), (1000, 1), (1000, 10), (1000, 1000), (many, 1)]
    with ExitStack() as stack:
        root = stack.enter_context(TemporaryDirectory(prefix="quotas-", dir=settings.directory))
        dicts = {case: stack.enter_context(open_dict(f"{root}/{number}")) for number, case in enumerate(cases)}
        for (keys, quotas), d in dicts.items():
            for start in range(0, keys, 1000):
                d.update({f"0/{number:08}": VALUE for number in range(start, start + 1000)})
            for number in range(quotas):
                d.set_quota(f"{number}/", d.status().dict_bytes, evict=True)
        seconds: dict[tuple[int, int], list[float]] = {case: [] for case in cases}
        for start in range(many, many + settings.pick(9, 1) * WRITES, WRITES):
            for case, d in dicts.items():
                began = process_time()
                for number in range(start, start + WRITES):
                    d[f"0/{number:08}"] = VALUE
                seconds[case].append((process_time() - began) / WRITES)
    for (keys, quotas), each in seconds.items():
        figures = {"CPU us": median(each) * 1e6, "CPU / without quotas": median(each) / median(seconds[cases[0]])}
        yield Row("replidict", {"what": "write a new key", "keys": keys, "quotas": quotas}, figures)
    yield Note("writes: one thread on a single node. With quotas, each write evicts one key")


def measure_changes(settings: Settings, keys: int) -> Measured:
    with settings.cluster() as cluster:
        cluster.at("leader").call("load_groups", keys=keys)
        for follower in cluster.followers():
            follower.client.call("barrier")
        leader = cluster.at("leader")
        for what, share in (("set a quota", 2), ("lower the quota to a tenth", 0.1)):
            before = leader.call("status")
            leader.call("begin_new_keys")
            seconds = leader.call("quota_seconds", prefix="users/", max_bytes=int(before["dict_bytes"] * share))
            figures = {"until met s": seconds, **leader.call("end_new_keys", after=settings.pick(3, 0))}
            figures["elections"] = leader.call("status")["term"] - before["term"]
            yield Row("replidict", {"what": what, "keys": keys, "quotas": 1}, figures)
    yield Note("while a quota is set or lowered, one thread on the leader of three nodes writes without a pause")


def measure(settings: Settings) -> Measured:
    keys = settings.pick(1_000_000, 5_000)
    yield from measure_changes(settings, keys)
    yield from measure_writes(settings, keys)


BENCHMARK = Benchmark("quotas", "Evicting writes, and quotas over a million keys", measure)
