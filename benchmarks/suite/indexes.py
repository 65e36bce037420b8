"""What an index costs: a lookup, catching up with changes, its first lookup, and its memory.

The dict has a single node in this process. All times are the CPU time of the calling thread.
"""

import random
import tracemalloc
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from statistics import median
from tempfile import TemporaryDirectory
from time import thread_time
from typing import Any

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings
from benchmarks.reports.results import Note, Row
from benchmarks.suite.programs.counting import CALM
from replidict import Index, ReplicatedDict
from replidict.api.internals import core_of

HITS = 20
LOOKUPS = 200
CHANGES = 1000

type Figure = tuple[str, str, float]
"""What was measured, the unit, and the number."""


@dataclass
class Job:
    tenant: str
    created: float
    state: str
    attempts: int


FUNCTIONS: dict[str, Callable[[Job], Any]] = {
    "get": lambda job: job.tenant,
    "scan": lambda job: (job.tenant, job.created),
}


def look_up(method: str, index: Index, tenant: str) -> object:
    return index.get(tenant) if method == "get" else index.scan((tenant,))


def seconds_of(work: Callable[[], object]) -> float:
    began = thread_time()
    work()
    return thread_time() - began


class Case:
    """A dict of typed records, of which each tenant has `HITS`."""

    def __init__(self, d: ReplicatedDict, records: int) -> None:
        self.records = records
        self._d = d
        self._random = random.Random(records)
        self._tenants = [f"tenant-{number}" for number in range(records // HITS)]
        self._jobs = d.sub("jobs/", type=Job)
        jobs = map(self._new_job, self._tenants * HITS)
        d.update({f"jobs/{number}": vars(job) for number, job in enumerate(jobs)})  # without a type, which is quicker
        self._indexes = {method: self._jobs.index(function) for method, function in FUNCTIONS.items()}

    def _new_job(self, tenant: str) -> Job:
        return Job(tenant, self._random.random(), "new", 0)

    def first_lookups(self) -> Iterator[Figure]:
        for method, index in self._indexes.items():
            yield f"first {method}", "ms", seconds_of(partial(look_up, method, index, "")) * 1e3
            traced = self._jobs.index(FUNCTIONS[method])
            tracemalloc.start()
            look_up(method, traced, "")
            size = tracemalloc.get_traced_memory()[0]
            tracemalloc.stop()
            yield f"memory for {method}", "bytes", size / self.records

    def add_index_keys(self) -> None:
        self._d.update({f"by-tenant/{job.tenant}/{key}": None for key, job in self._jobs.items()})
        self._with_index_keys("")  # sorts all keys
        for method, index in self._indexes.items():
            look_up(method, index, "")

    def _with_index_keys(self, tenant: str) -> object:
        prefix = f"by-tenant/{tenant}/"
        return self._jobs.get_many([key.removeprefix(prefix) for key, _ in self._d.scan(prefix)])

    def lookups(self) -> Iterator[Figure]:
        ways: dict[str, Callable[[str], object]] = {
            method: partial(look_up, method, index) for method, index in self._indexes.items()
        }
        ways["index keys"] = self._with_index_keys
        for what, find in ways.items():
            tenants = self._random.choices(self._tenants, k=LOOKUPS)
            yield what, "us", median(seconds_of(partial(find, tenant)) for tenant in tenants) * 1e6

    def filtering(self) -> Iterator[Figure]:
        tenant = self._tenants[0]
        seconds = seconds_of(lambda: {key: job for key, job in self._jobs.items() if job.tenant == tenant})
        yield "filter all records", "ms", seconds * 1e3

    def catching_up(self) -> Iterator[Figure]:
        """Time the first lookup after `CHANGES` single writes to random records."""
        changes: dict[str, Callable[[Job], Job]] = {
            "same result": lambda job: replace(job, attempts=job.attempts + 1),
            "new result": lambda job: self._new_job(self._random.choice(self._tenants)),
        }
        for kind, change in changes.items():
            keys = [*map(str, self._random.sample(range(self.records), CHANGES))]
            for write in [self._jobs.submit(key, change(self._jobs[key])) for key in keys]:
                write.result()
            for method, index in self._indexes.items():
                yield f"{method}, {kind}", "us", seconds_of(partial(look_up, method, index, "")) / CHANGES * 1e6
            yield "decode and call", "us", self._decode_and_call(keys) / CHANGES * 1e6

    def _decode_and_call(self, keys: list[str]) -> float:
        """Return the time for what no index can avoid: decoding the changed records, and calling the function."""
        core = core_of(self._jobs)
        encoded = [(key, core.keyspace.map.readable[key].value) for key in keys]
        decode, function = core.codec.decode, FUNCTIONS["get"]
        return seconds_of(lambda: [function(decode(key, data)) for key, data in encoded])


def measure(settings: Settings) -> Measured:
    """The sizes take turns, so that a change in the machine's load affects both."""
    figures: dict[tuple[int, str, str], list[float]] = defaultdict(list)
    with ExitStack() as stack:
        root = stack.enter_context(TemporaryDirectory(prefix="indexes-", dir=settings.directory))
        cases = []
        for records in settings.pick((10_000, 100_000), (1000, 2000)):
            d = stack.enter_context(ReplicatedDict(f"{root}/{records}", options=CALM, timeout=120))
            cases.append(Case(d, records))

        def take_turns(step: Callable[[Case], Iterator[Figure]], times: int) -> None:
            for case in cases * times:
                for what, unit, number in step(case):
                    figures[case.records, what, unit].append(number)

        take_turns(Case.first_lookups, 1)
        for case in cases:
            case.add_index_keys()
        take_turns(Case.lookups, settings.pick(9, 1))
        take_turns(Case.filtering, 1)
        take_turns(Case.catching_up, settings.pick(5, 1))
    for (records, what, unit), numbers in figures.items():
        yield Row("replidict", {"what": what, "records": records}, {unit: median(numbers)})
    yield Note(f"a lookup finds {HITS} records. The figures for a result and for decoding are for one change")


BENCHMARK = Benchmark("indexes", "Lookups in an index, and what keeping one costs", measure, compared=False)
