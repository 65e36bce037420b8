"""The metrics of requests read like those that `prometheus_client` would make."""

import pytest
from prometheus_client import Counter, Gauge, Histogram, metrics

from replidict.http.request_metrics import BUCKETS, RequestMetrics


def samples_of(families):
    """Return the samples, but not the times at which they were created."""
    return [
        (family.type, name, labels, name.endswith("_created") or value)
        for family in families
        for name, labels, value, *_ in family.samples
    ]


@pytest.mark.parametrize("shows_created", [True, False])
def test_the_samples_are_those_of_the_library(monkeypatch, shows_created):
    """That includes a time on the bound of a bucket, one beyond all bounds, and the program's choice of `_created`."""
    monkeypatch.setattr(metrics, "_use_created", shows_created)
    ours = RequestMetrics()
    counter = Counter("replidict_http_requests", "", ["method", "route", "status"], registry=None)
    histogram = Histogram("replidict_http_request_seconds", "", ["method", "route"], registry=None, buckets=BUCKETS)
    gauge = Gauge("replidict_http_requests_under_way", "", registry=None)
    for route, status, seconds in [("/kv", 200, 0.001), ("/kv", 404, 0.3), ("/watch", 200, None), ("/kv", 200, 99.0)]:
        ours.begin()
        ours.end("GET", route, status, seconds)
        counter.labels("GET", route, status).inc()
        if seconds is not None:
            histogram.labels("GET", route).observe(seconds)
    ours.begin()
    gauge.inc()
    assert samples_of(ours.collect()) == samples_of([*counter.collect(), *histogram.collect(), *gauge.collect()])
