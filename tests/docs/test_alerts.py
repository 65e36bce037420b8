"""The Prometheus rules in deploy/alerts.yaml."""

import re
import shutil
import subprocess
from dataclasses import replace

import pytest
import yaml

from replidict import ReplicatedDict
from replidict.contrib import prometheus
from tests.support.serving import ROOT

pytestmark = pytest.mark.slow

FILE = ROOT / "deploy/alerts.yaml"
[GROUP] = yaml.safe_load(FILE.read_text())["groups"]
RULES = GROUP["rules"]

MEMBER = 'node_info address="db",cluster_id="1"'

# A series is a constant, or three hours of samples in promtool's notation. Its name lacks the prefix `replidict_`.
HEALTHY = {
    "up": 1, "has_leader": 1, "failure_tolerance": 1, "peers": 2, "peers_connected": 2, "other_cluster": 0,
    "applied_index": "0+9x180", "queued_writes": 0, "dict_bytes": 10, "max_dict_bytes": 100, "room_bytes": 10**10,
    "stuck_seconds": 0, "read_only": 0, "differing": 0, "scrub_bytes_total": "0+9x180", MEMBER: 1,
}  # fmt: skip

# How the first of three nodes differs from a healthy one, and which alerts that causes.
ON_ONE_NODE = [
    ({}, []),
    ({"up": 0}, ["NodeDown"]),
    ({"has_leader": 0, "queued_writes": 500}, ["NoLeader"]),
    ({"queued_writes": 500}, ["Overloaded"]),
    ({"other_cluster": 1}, ["OtherCluster"]),
    ({MEMBER: "1 stale", 'node_info address="db",cluster_id="2"': 1}, ["TwoClusters"]),
    ({MEMBER: "1 stale", 'node_info address="db",cluster_id=""': 1}, []),
    ({MEMBER: "1 stale", 'node_info address="",cluster_id="2"': 1}, []),
    ({"peers_connected": 1}, ["PeerUnreachable"]),
    ({"peer_round_trip_seconds": 1}, ["SlowLink"]),
    ({"applied_index": 5}, ["FallingBehind"]),
    ({"room_bytes": 10**6}, ["DiskNearlyFull"]),
    ({"archive_lag_seconds": 10}, []),
    ({"archive_lag_seconds": 100}, ["ArchiveBehind"]),
    ({"archive_lag_seconds": "0 0 stale"}, ["ArchiveUnattended"]),
    ({"stuck_seconds": 9}, ["Stuck"]),
    ({"repaired_time_seconds": 1}, ["Repaired"]),
    ({"read_only": 1}, ["ReadOnly"]),
    ({"differing": 1}, ["MembersDiffer"]),
    ({"scrub_bytes_total": 0}, []),
    ({"scrub_bytes_total": 9}, ["ScrubStuck"]),
    ({"certificate_end_time_seconds": 30 * 86400}, []),
    ({"certificate_end_time_seconds": 86400}, ["CertificateExpiring"]),
]

ON_ALL_NODES = [
    ({"up": 0}, ["NodeDown", "ClusterDown"]),
    ({"up": "1 stale"}, ["ClusterDown"]),
    ({"failure_tolerance": 0}, ["NoFailureTolerance"]),
    ({"failure_tolerance": 0, "peers": 0}, []),
    ({"dict_bytes": 85}, ["DictNearlyFull"]),
    ({"dict_bytes": 60, 'jobs queue="mail/",state="waiting"': 9}, []),
    ({"dict_bytes": 60, 'jobs queue="shop/queues/mail/",state="waiting"': 9}, ["CeleryNearlyFull"]),
    ({'quota_used_bytes evict="true"': 9, 'quota_max_bytes evict="true"': 10}, []),
    ({'quota_used_bytes evict="false"': 9, 'quota_max_bytes evict="false"': 10}, ["QuotaNearlyFull"]),
    ({'jobs state="failed"': 1}, ["JobsFailed"]),
    ({'jobs state="delayed"': "0+1x180"}, ["JobsDelayed"]),
    ({'jobs state="delayed"': "1 1 0 " * 60}, []),
    ({'jobs state="delayed"': "0x90 1x89"}, []),
    ({'jobs state="delayed"': "0x170 5x9"}, []),
    ({'jobs state="waiting"': "0+1x180"}, ["JobsPilingUp"]),
]


def series_of(instance, changes):
    for key, value in (HEALTHY | changes).items():
        name, _, labels = key.partition(" ")
        metric = name if name == "up" else f"replidict_{name}"
        values = value.strip() if isinstance(value, str) else f"{value}x180"
        yield {"series": f'{metric}{{job="replidict",instance="{instance}",{labels}}}', "values": values}


def scenario(affected, changes, alerts):
    """Return a test for promtool, which expects exactly these alerts after three hours."""
    series = [each for node in "abc" for each in series_of(node, changes if node in affected else {})]
    expected = [{"labels": f'{{alertname="Replidict{alert}"}}', "value": 1} for alert in alerts]
    check = {"expr": 'group by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "3h", "exp_samples": expected}
    return {"name": str(changes), "interval": "1m", "input_series": series, "promql_expr_test": [check]}


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool, from Debian's package prometheus")
def test_each_fault_fires_its_alerts_and_no_others(tmp_path):
    """promtool accepts the rules, and each rule fires in a scenario. A healthy cluster fires none."""
    covered = {f"Replidict{alert}" for _, alerts in ON_ONE_NODE + ON_ALL_NODES for alert in alerts}
    assert covered == {rule["alert"] for rule in RULES}
    scenarios = [scenario("a", *case) for case in ON_ONE_NODE] + [scenario("abc", *case) for case in ON_ALL_NODES]
    tests = tmp_path / "tests.yaml"
    tests.write_text(yaml.safe_dump({"rule_files": [str(FILE)], "evaluation_interval": "15m", "tests": scenarios}))
    subprocess.run(["promtool", "check", "rules", "--lint-fatal", FILE], check=True)
    subprocess.run(["promtool", "test", "rules", tests], check=True)


def test_each_metric_exists(d, monkeypatch):
    """A rule with a misspelled metric would never fire."""
    d.queue("mail/").put("hello")
    d.set_quota("cache/", 10**6)
    status = replace(d.status(), certificate_ends=1, archive_lag=1, repaired_at=1, max_dict_bytes=1)
    monkeypatch.setattr(ReplicatedDict, "status", lambda self: status)
    monkeypatch.setattr(prometheus, "round_trips", lambda d: {"peer": 1})
    exported = {sample.name for family in prometheus.Collector(d).collect() for sample in family.samples}
    assert set(re.findall(r"replidict_\w+", FILE.read_text())) <= exported


def test_each_alert_has_a_section_of_the_runbook():
    """Whoever gets an alert can look up what to do."""
    page = "docs/operations/runbook.md"
    headings = re.findall("^##+ (.+)", (ROOT / page).read_text(), re.MULTILINE)
    anchors = [re.sub(r"[^\w ]", "", heading).lower().replace(" ", "-") for heading in headings]
    assert {rule["annotations"]["runbook"] for rule in RULES} <= {f"{page}#{anchor}" for anchor in anchors}
