"""The collector for Prometheus exports the metrics of `GET /metrics` for a node in the program's own process."""

from typing import Any

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from replidict import ReplicatedDict
from replidict.contrib.prometheus import Collector
from replidict.testing import Cluster
from tests.support.clusters import cluster, wait_until
from tests.support.http import client_of

pytestmark = pytest.mark.slow

Dict = ReplicatedDict[str, Any]


def families(text: str) -> dict[str, tuple[str, str, list[tuple[dict[str, str], float]]]]:
    """The type, description and samples of each metric in a page of metrics, by name."""
    return {
        family.name: (family.type, family.documentation, [(sample.labels, sample.value) for sample in family.samples])
        for family in text_string_to_metric_families(text)
    }


def collected(d: Dict) -> dict[str, tuple[str, str, list[tuple[dict[str, str], float]]]]:
    registry = CollectorRegistry()
    registry.register(Collector(d))
    return families(generate_latest(registry).decode())


def test_the_figures_are_those_of_metrics(replidict_dict: Dict) -> None:
    """The metrics of an embedded node have the names, types, labels and values of `GET /metrics`."""
    replidict_dict.update(a=1, b=2)
    with replidict_dict.lock("x", ttl=3600):  # a renewal would change the figures of the log
        exported = collected(replidict_dict)
        of_aio: Any = replidict_dict.aio
        assert collected(of_aio)["replidict_keys"] == exported["replidict_keys"]
        with client_of(replidict_dict) as client:
            served = families(client.get("/metrics").text)

    # Each metric is a tuple of its type, description and samples. Some values change between the two readings.
    of_http = {name for name in served if name.startswith(("replidict_http_", "process_"))}
    unsteady = "digest", "scrub", "room", "watchers", "_seconds"
    changing = {name for name in exported if any(word in name for word in unsteady)}
    assert set(exported) == set(served) - of_http
    assert {name for name in exported if exported[name][:2] != served[name][:2]} == set()
    assert {name for name in set(exported) - changing if exported[name] != served[name]} == set()
    assert exported["replidict_keys"][2] == [({}, 2.0)] and exported["replidict_locks"][2] == [({}, 1.0)]
    assert [labels["role"] for labels, value in exported["replidict_role"][2] if value] == ["leader"]


def test_each_queue_has_its_counts(replidict_dict: Dict) -> None:
    """The collector exports each queue's counts with the prefix as a label, whatever that contains. A closed dict has
    no counts, but can still be collected."""
    prefix = 'a "queue"\n/'
    replidict_dict.queue(prefix).put("x", delay=3600)
    assert collected(replidict_dict)["replidict_jobs"][2] == [
        ({"queue": prefix, "state": state}, state == "delayed") for state in ("waiting", "delayed", "running", "failed")
    ]
    replidict_dict.close()
    assert collected(replidict_dict)["replidict_jobs"][2] == []


def test_a_wrong_argument_is_refused_at_once() -> None:
    """A wrong argument is refused when the collector is created, not when the metrics are collected."""
    path: Any = "data"
    with pytest.raises(TypeError, match="'data' is not a ReplicatedDict"):
        Collector(path)


def test_nodes_are_told_apart(replidict_cluster: Cluster) -> None:
    """The metrics of each node contain its address and role, and whether it knows a leader."""
    # Each metric is a tuple of its type, description and samples. A sample is its labels and its value.
    addresses = {collected(d)["replidict_node_info"][2][0][0]["address"] for d in replidict_cluster}
    assert len(addresses) == 3

    def show_one_leader() -> bool:
        pages = [collected(d) for d in replidict_cluster]
        roles = [labels["role"] for page in pages for labels, value in page["replidict_role"][2] if value]
        all_know_it = all(page["replidict_has_leader"][2] == [({}, 1.0)] for page in pages)
        return all_know_it and sorted(roles) == ["follower", "follower", "leader"]

    wait_until(show_one_leader, "the metrics show a leader and two followers")


def test_a_closed_dict_is_reported_as_stopped(replidict_dict: Dict) -> None:
    """After its dict was closed, a program still exports metrics, which say that the node has stopped."""
    replidict_dict.close()
    page = collected(replidict_dict)
    assert [labels["role"] for labels, value in page["replidict_role"][2] if value] == ["stopped"]


def test_only_the_largest_queues_have_a_label(replidict_dict: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the largest queues get their own label in the metrics, and the others are summed up as "(other)". For a
    token, only the queues that it may read count."""
    monkeypatch.setattr("replidict.contrib.prometheus.MAX_QUEUES", 2)
    for prefix, jobs in {"a/1/": 1, "a/2/": 2, "a/3/": 3, "b/": 4}.items():
        for _ in range(jobs):
            replidict_dict.queue(prefix).put(None)

    def waiting(metrics: Any) -> dict[str, float]:
        (jobs,) = (each.samples for each in metrics if each.name == "replidict_jobs")
        return {each.labels["queue"]: each.value for each in jobs if each.labels["state"] == "waiting"}

    collector = Collector(replidict_dict)
    assert waiting(collector.collect()) == {"a/3/": 3, "b/": 4, "(other)": 3}
    assert waiting(collector._collect(lambda prefix: prefix != "b/")) == {"a/2/": 2, "a/3/": 3, "(other)": 1}


def test_only_the_fullest_quotas_have_labels(d, monkeypatch):
    """Only the fullest quotas get their own labels in the metrics, and one that refuses writes comes before one that
    evicts. The totals cover all quotas."""
    monkeypatch.setattr("replidict.contrib.prometheus.MAX_QUOTAS", 2)

    # "a/" and "b/" evict, and keep one value each. The third quota is the emptiest, but it refuses writes.
    for prefix, size, count in (("a/", 720, 3), ("b/", 700, 2), ('"strict"\n', 600, 1)):
        d.set_quota(prefix, 1000, evict=count > 1)
        for number in range(count):
            d[f"{prefix}{number}"] = bytes(size)
    found = {name: samples for name, (_, _, samples) in collected(d).items()}
    strict = {"prefix": '"strict"\n', "evict": "false"}
    cache = {"prefix": "a/", "evict": "true"}

    # The used bytes include the key and the overhead of an entry.
    assert found["replidict_quota_used_bytes"] == [(strict, 873), (cache, 986)]
    assert found["replidict_quota_max_bytes"] == [(strict, 1000), (cache, 1000)]
    assert found["replidict_quota_evicted"] == [(strict, 0), (cache, 2)]
    assert (found["replidict_quotas"], found["replidict_evicted_keys"]) == ([({}, 3)], [({}, 3)])


def test_no_counter_drops_when_a_quota_is_removed(d):
    """Removing a quota makes no counter smaller. Prometheus would take that for a restart, and count all earlier
    evictions again."""

    def counters():
        families = [each for each in Collector(d).collect() if each.type == "counter"]
        return {(each.name, str(each.labels)): each.value for family in families for each in family.samples}

    for prefix in ("a/", "b/"):
        d.set_quota(prefix, 1000, evict=True)
        d[f"{prefix}1"] = bytes(700)
        d[f"{prefix}2"] = bytes(700)
    before = counters()
    d.set_quota("a/", None)
    assert [name for name, value in counters().items() if value < before[name]] == []


@pytest.mark.parametrize("share", [False, True])
def test_the_leader_exports_its_round_trips(tmp_path, share):
    """The leader exports a round-trip time for each other member, and followers export none. `members()` has those
    times on every node."""

    def exported(node):
        samples = [sample for family in Collector(node).collect() for sample in family.samples]
        return {each.labels["peer"] for each in samples if each.name == "replidict_peer_round_trip_seconds"}

    def is_right(node):
        status = node.status()
        timed = {each.address for each in node.members() if each.round_trip}
        followers = {status.address, *status.peers} - {status.leader}
        return timed == followers and exported(node) == (followers if status.is_leader else set())

    with cluster(tmp_path, share=share) as nodes:
        wait_until(lambda: all(map(is_right, nodes)), "the round trips are known")
