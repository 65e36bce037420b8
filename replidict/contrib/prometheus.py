"""A `prometheus_client` collector that exports the metrics of a node in your own process.

`replidict serve` uses the same collector for `GET /metrics`, so the metrics have the same names there. No label
contains a key of the dict, but the prefix of each queue and quota is a label.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, get_args, get_type_hints, override

from prometheus_client import registry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily, Metric

from replidict import JobCounts, Quota, ReplicatedDict, ReplidictError, Status, __version__
from replidict.api.for_adapters.dicts import copies_everything, expects_confirmation, round_trips
from replidict.api.for_adapters.quotas import fullest_quotas

ROLES = get_args(get_type_hints(Status)["role"])
"""The values that `Status.role` can have."""

GAUGES = {
    "term": "Raft term",
    "commit_index": "Last log entry known to be on a majority's disks",
    "applied_index": "Last log entry that this node's copy includes",
    "revision": "Changes that this node's copy includes",
    "keys": "Keys in the dict",
    "dict_bytes": "Size of the dict, which approximates its memory",
    "leases": "Leases that have not ended",
    "locks": "Held locks and semaphore permits",
    "log_entries": "Log entries kept on disk",
    "log_bytes": "Bytes of the log entries kept on disk",
    "feature_level": "Feature level of the cluster, as far as this node knows",
    "watchers": "Open watches",
    "digest_index": "Last log entry for which this node's digest was computed",
    "differing": "Members whose state is known to differ from this node's",
    "failure_tolerance": "How many more voters can be lost right now without stopping writes",
    "queued_writes": "Writes that wait to be sent",
}
"""The figures that are exported as gauges, each with its help text."""

COUNTERS = {
    "scrub_passes": "How often this node read its whole file in the background",
    "scrub_bytes": "Bytes that this node read of its file in the background",
    "expired": "Keys and leases that this node saw expire",
    "entries_deleted": "Log entries that conflicted with a leader's",
    "entries_resent": "Log entries that this leader sent more than once",
}
"""The figures that are exported as counters, each with its help text."""

QUEUES_TIMEOUT = 1.0
"""How long a process without a full copy waits for the counts of the queues, and for the quotas, in seconds."""

MAX_QUEUES = 200
"""How many queues have a label of their own."""

OTHER_QUEUES = "(other)"
"""The label of the sum of all other queues."""

MAX_QUOTAS = 200
"""How many quotas have a label of their own."""

_CERTIFICATE = "When this node's certificate or an authority in its chain expires, in seconds since the epoch"


def _status_metrics(status: Status) -> Iterable[Metric]:
    """Yield the figures that have no labels."""
    for name, meaning in GAUGES.items():
        yield GaugeMetricFamily(f"replidict_{name}", meaning, value=getattr(status, name))
    for name, meaning in COUNTERS.items():
        yield CounterMetricFamily(f"replidict_{name}", meaning, getattr(status, name))
    for name, meaning, value in (
        ("max_dict_bytes", "Size beyond which the dict refuses to grow", status.max_dict_bytes),
        ("room_bytes", "Bytes that this node may still store on its disk", status.room_bytes),
        ("certificate_end_time_seconds", _CERTIFICATE, status.certificate_ends),
        ("gil_wait_seconds", "How long this node has recently waited for the GIL each time", status.gil_wait),
        ("disk_wait_seconds", "How long this node's recent writes to its disk took", status.disk_wait),
        ("lock_waiters", "Requests that wait for a lock or a permit", status.waiting),
        ("has_leader", "Whether this node knows a leader", status.leader is not None),
        ("read_only", "Whether this node has lost its files, and refuses writes", status.read_only is not None),
        ("stuck_seconds", "For how long this node has been stuck, usually on its disk", status.stuck_seconds),
        ("other_cluster", "Whether this node has noticed a second cluster", bool(status.other_cluster)),
        ("archive_lag_seconds", "Age of the oldest change that is not in the archive yet", status.archive_lag),
        ("repaired_time_seconds", "When it last repaired its damaged files", status.repaired_at),
        ("peers", "Other members", len(status.peers)),
        ("peers_connected", "Other members it is connected to", len(status.connected)),
    ):
        if value is not None:
            yield GaugeMetricFamily(f"replidict_{name}", meaning, value)


def _labelled_gauge(name: str, meaning: str, label: str, values: Mapping[str, float]) -> Metric:
    """Return a gauge with one sample for each value of its label."""
    family = GaugeMetricFamily(f"replidict_{name}", meaning, labels=[label])
    for label_value, value in values.items():
        family.add_metric([label_value], value)
    return family


def _node_metric(status: Status) -> Metric:
    labels = {
        "version": __version__,
        "address": status.address or "",
        "node_id": status.node_id,
        "cluster_id": status.cluster_id,
    }
    if status.zone:
        labels["zone"] = status.zone
    return InfoMetricFamily("replidict_node", "Which node this is", value=labels)


def _job_metric(queues: dict[str, JobCounts]) -> Metric:
    family = GaugeMetricFamily("replidict_jobs", "Jobs of each queue, by state", labels=["queue", "state"])
    for prefix, counts in _largest_queues(queues).items():
        for state, count in counts._asdict().items():
            family.add_metric([prefix, state], count)
    return family


def _largest_queues(queues: dict[str, JobCounts]) -> dict[str, JobCounts]:
    """Return the queues with the most jobs, and one entry for all others."""
    if len(queues) <= MAX_QUEUES:
        return queues
    largest = sorted(queues, key=lambda prefix: sum(queues[prefix]), reverse=True)[:MAX_QUEUES]
    shown = {prefix: queues[prefix] for prefix in sorted(largest) if prefix != OTHER_QUEUES}
    others = [counts for prefix, counts in queues.items() if prefix not in shown]
    return shown | {OTHER_QUEUES: JobCounts(*map(sum, zip(*others, strict=True)))}


def _quota_metrics(quotas: list[Quota]) -> Iterable[Metric]:
    """Yield the totals of all quotas, and the figures of the first ones."""
    yield GaugeMetricFamily("replidict_quotas", "Quotas that are set", len(quotas))
    evicted = sum(each.evicted for each in quotas)  # not a counter, because it drops when a quota is removed
    yield GaugeMetricFamily("replidict_evicted_keys", "Keys evicted by the quotas that are set", evicted)
    for kind, field, meaning in (
        (GaugeMetricFamily, "used_bytes", "Size of the keys that count towards each quota"),
        (GaugeMetricFamily, "max_bytes", "Limit of each quota"),
        (CounterMetricFamily, "evicted", "Keys evicted by each quota"),
    ):
        family = kind(f"replidict_quota_{field}", meaning, labels=["prefix", "evict"])
        for quota in quotas[:MAX_QUOTAS]:
            family.add_metric([quota.prefix, str(quota.evict).lower()], getattr(quota, field))
        yield family


class Collector(registry.Collector):
    """Exports `ReplicatedDict.status()`, the quotas and the counts of all queues. Each scrape reads them anew.

    The 200 queues with the most jobs have their own label. Any others are added up as `queue="(other)"`. Only the
    200 fullest quotas have their own label, but `replidict_evicted_keys` covers all quotas.

    Only the processes that run or share the leader export `replidict_peer_round_trip_seconds`.

    With `copy=`, the node is asked for the counts. A scrape on an event loop doesn't wait for that, and exports the
    counts that the previous scrape has asked for.

    Args:
        d: The dict. If a process has several dicts, use a separate registry for each, because their metrics have the
            same names.

    Example:
        >>> from prometheus_client import CollectorRegistry
        >>> registry = CollectorRegistry()
        >>> registry.register(Collector(d))
        >>> d["greeting"] = "hello"
        >>> registry.get_sample_value("replidict_keys")
        1
    """

    def __init__(self, d: ReplicatedDict[Any, Any]) -> None:
        if not callable(getattr(d, "status", None)):  # fail here, not at the first scrape
            raise TypeError(f"{d!r} is not a ReplicatedDict")
        self._dict: ReplicatedDict[Any, Any] = getattr(d, "sync", d)
        self._queues: dict[str, JobCounts] = {}
        self._quotas: list[Quota] = []

    def _read_counts(self, timeout: float) -> None:
        try:
            self._queues = self._dict.queues(timeout=timeout)
            self._quotas = fullest_quotas(self._dict, timeout)
        except ReplidictError:  # for instance because the node has stopped
            self._queues = {}
            self._quotas = []

    def _update_counts(self) -> None:
        """Read the queues and quotas again. If that needs the node, an event loop leaves it to another thread."""
        if expects_confirmation(self._dict):  # a read that times out now would make a new dict serve stale data
            return
        if copies_everything(self._dict):
            self._read_counts(timeout=0)
        elif (loop := asyncio._get_running_loop()) is None:
            self._read_counts(QUEUES_TIMEOUT)
        else:
            loop.run_in_executor(None, self._read_counts, QUEUES_TIMEOUT)

    @override
    def collect(self) -> Iterable[Metric]:
        return self._collect(lambda prefix: True)

    def _collect(self, sees_prefix: Callable[[str], bool]) -> Iterable[Metric]:
        status = self._dict.status()
        yield from _status_metrics(status)
        roles = {role: role == status.role for role in ROLES}
        yield _labelled_gauge("role", "1 for the role of this node, 0 for the others", "role", roles)
        if seconds_by_peer := round_trips(self._dict):
            meaning = "How long each member has recently taken to answer this leader"
            yield _labelled_gauge("peer_round_trip_seconds", meaning, "peer", dict(sorted(seconds_by_peer.items())))
        if status.voter_zones:
            yield _labelled_gauge("zone_voters", "Voters in each zone", "zone", Counter(status.voter_zones))
        self._update_counts()
        yield _job_metric({prefix: counts for prefix, counts in self._queues.items() if sees_prefix(prefix)})
        if quotas := [quota for quota in self._quotas if sees_prefix(quota.prefix)]:
            yield from _quota_metrics(quotas)
        yield _node_metric(status)
