"""The Prometheus metrics of the HTTP requests.

They don't use the `Counter`, `Histogram` and `Gauge` of `prometheus_client`. With `PROMETHEUS_MULTIPROC_DIR`, those
store their values in that folder whatever their registry, so they would appear among the host program's own metrics.
"""

import threading
import time
from bisect import bisect_left
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import accumulate
from math import inf

from prometheus_client import metrics
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.utils import floatToGoString

BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, inf)
"""The upper bounds of the histogram's buckets, in seconds."""


@dataclass
class _Count:
    total: int = 0
    created: float = field(default_factory=time.time)


@dataclass
class _Durations:
    by_bucket: list[int] = field(default_factory=lambda: [0] * len(BUCKETS))
    seconds: float = 0.0
    created: float = field(default_factory=time.time)


class RequestMetrics:
    """Counts and times the requests of one application. It is thread-safe, because several loops may serve that."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: defaultdict[tuple[str, str, str], _Count] = defaultdict(_Count)
        self._durations: defaultdict[tuple[str, str], _Durations] = defaultdict(_Durations)
        self._under_way = 0

    def begin(self) -> None:
        """Count a request as in progress."""
        with self._lock:
            self._under_way += 1

    def end(self, method: str, route: str, status: int, seconds: float | None) -> None:
        """Count a request as answered. `seconds` is how long it took, or None if it is not timed."""
        with self._lock:
            self._under_way -= 1
            self._counts[method, route, str(status)].total += 1
            if seconds is not None:
                durations = self._durations[method, route]
                durations.by_bucket[bisect_left(BUCKETS, seconds)] += 1
                durations.seconds += seconds

    def collect(self) -> list[Metric]:
        """Return the metrics as they are now."""
        with self._lock:
            under_way = GaugeMetricFamily("replidict_http_requests_under_way", "Requests in progress", self._under_way)
            return [self._counter(), self._histogram(), under_way]

    def _counter(self) -> Metric:
        names = ["method", "route", "status"]
        family = CounterMetricFamily("replidict_http_requests", "Requests answered", labels=names)
        for labels, count in self._counts.items():
            family.add_metric(labels, count.total, created=count.created if _shows_created() else None)
        return family

    def _histogram(self) -> Metric:
        """Return the durations of requests as a Prometheus histogram, by method and route."""
        meaning = "Time from the headers of a request to the end of its response"
        family = HistogramMetricFamily("replidict_http_request_seconds", meaning, labels=["method", "route"])
        bounds = [floatToGoString(bound) for bound in BUCKETS]  # type: ignore[no-untyped-call]
        for (method, route), durations in self._durations.items():
            buckets = list(zip(bounds, accumulate(durations.by_bucket), strict=True))
            family.add_metric([method, route], buckets, durations.seconds)
            if _shows_created():
                family.add_sample(f"{family.name}_created", {"method": method, "route": route}, durations.created)
        return family


def _shows_created() -> bool:
    """Whether the program wants the `_created` series. `prometheus_client` has public ways to set that, but none to
    read it."""
    return getattr(metrics, "_use_created", True)
