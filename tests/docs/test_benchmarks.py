"""The benchmarks run, and the published figures are the measured ones. No test depends on speed."""

import json
import logging
import os
import re
import subprocess
import sys
from contextlib import ExitStack, closing
from itertools import pairwise, product
from pathlib import Path
from types import SimpleNamespace

import pytest

import replidict
from benchmarks import overload
from benchmarks.__main__ import arguments, main
from benchmarks.harness.clusters import cluster
from benchmarks.harness.jobs import Jobs
from benchmarks.harness.settings import Settings
from benchmarks.reports import machine, page
from benchmarks.reports.results import ANY, Result, Row, load, medians
from benchmarks.reports.terminal import plain
from benchmarks.suite import BENCHMARKS, calls, counters, indexes, latency, writes
from benchmarks.suite.latency import timed
from benchmarks.suite.locks import between
from benchmarks.support.measure import cycle_for, percentile, run_threads
from benchmarks.support.processes import Failed
from benchmarks.systems import etcd, hashicorp
from replidict.storage.state.journal import LEAST_DUE_ROWS
from tests.support.platforms import needs_linux
from tests.support.storage import copy_node_files, open_rig

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]

LIKE_A_MAC = """
import os, sys

del os.fdatasync


def refuse(event, arguments):
    if event == "open" and str(arguments[0]).startswith("/proc"):
        raise FileNotFoundError(arguments[0])


sys.addaudithook(refuse)
sys.modules.update(dict.fromkeys(["grpc", "diskcache", "django", "redis", "matplotlib", "pytest", "starlette"]))
"""
"""A `sitecustomize` that hides /proc, `fdatasync` and optional packages from every Python process."""

NOT_EDITABLE = """
import os, sys

sys.path[:] = [each for each in sys.path if os.path.realpath(each) != {root!r}]
"""
"""A `sitecustomize` that undoes an editable install, which puts the repository on the path of every Python process."""


def test_make_bench_prints_the_latency_of_writes(tmp_path: Path) -> None:
    """`python -m benchmarks latency` prints a table of latencies that fits 80 columns, and needs neither
    Linux nor optional packages. Progress goes to stderr, and no files are left.
    """
    (tmp_path / "sitecustomize.py").write_text(LIKE_A_MAC)
    files = tmp_path / "files"
    files.mkdir()
    command = [sys.executable, "-m", "benchmarks", "latency", "--quick", "--directory", str(files)]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"median +99th percentile +per second", done.stdout)
    assert re.findall(r"^  (\S.*?) +[\d.,]+ ms +[\d.,]+ ms +[\d.,]+$", done.stdout, re.MULTILINE) == [
        "Single node",
        "Three nodes, on the leader",
        "Three nodes, on a follower",
        "Three nodes, from a connected program",
        "Three nodes, 64 threads on the leader",
        "Three nodes, on the leader",
        "Linearizable read on the leader",
        "One sync of this disk",
    ]
    assert max(map(len, done.stdout.splitlines())) <= 80
    assert "replidict bench" in done.stdout.splitlines()[-1]
    assert "3 nodes, 30,000 keys, values of 100 bytes, 1 and 64 threads" in done.stdout
    assert "left out" not in done.stdout
    assert "round 1 of 1" in done.stderr
    assert list(files.iterdir()) == []


@pytest.mark.exhaustive
def test_each_row_of_the_counters_table_is_measured(tmp_path: Path) -> None:
    """`counters` has a rate for each of its calls, and none of them fails."""
    found = counters.with_cluster(Settings(tmp_path, quick=True, peers=()), "replidict", seconds=0.1)
    measured = [row.case["call"] for row in found if row.figures["per s"] > 0]
    assert measured == [row["call"] for row in page.TABLES["counters"]["rows"].values()]


@pytest.mark.exhaustive
def test_each_row_of_the_indexes_table_is_measured(tmp_path: Path) -> None:
    """`indexes` has a positive figure for each."""
    rows = [each for each in indexes.measure(Settings(tmp_path, quick=True, peers=())) if isinstance(each, Row)]
    measured = {(row.case["what"], unit) for row in rows for unit, figure in row.figures.items() if figure > 0}
    assert measured == {(row["what"], row["figure"]) for row in page.TABLES["indexes"]["rows"].values()}


def test_each_everyday_call_is_timed_beside_a_write(tmp_path: Path) -> None:
    """`calls` has a figure for each call, place and size of value, and none of its calls fails. etcd takes part with
    the calls that it has, if it is installed."""
    peers = () if etcd.missing() else ("etcd",)
    found = calls.measure(Settings(tmp_path, quick=True, peers=peers))
    rows = [each for each in found if isinstance(each, Row)]
    places = ["leader", "follower"]
    assert {(row.system, *row.case.values()) for row in rows} == {
        *product(["replidict"], ["write", "transact", "edit", "job", "PUT over HTTP"], [100, 65_536], places),
        *product(["replidict"], ["increment", "lock"], [ANY], places),
        *product(peers, ["write", "transact", "PUT over HTTP"], [100, 65_536], places),
        *product(peers, ["lock"], [ANY], places),
    }
    assert all(row.figures["p50 / write"] > 0 for row in rows if row.case["call"] != "write")


def test_the_folder_runs_from_anywhere_without_an_editable_install(tmp_path: Path) -> None:
    """`python benchmarks/` measures as `python -m benchmarks` does, although neither it nor its child processes have
    the repository on their path."""
    (tmp_path / "sitecustomize.py").write_text(NOT_EDITABLE.format(root=str(ROOT.resolve())))
    command = [sys.executable, os.path.relpath(ROOT / "benchmarks", tmp_path), "--quick", "--nodes=1", "--keys=10"]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"Single node +[\d.,]+ ms", done.stdout)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("nodes", "name"), [(1, "Single node"), (5, "Five nodes")])
def test_the_flags_choose_what_latency_measures(nodes: int, name: str, tmp_path: Path) -> None:
    """The nodes really hold the keys and values that the output names."""
    workload = arguments(f"--nodes {nodes} --keys 50 --size 700 --threads 3".split()).workload
    rows = []
    with closing(latency.measure(Settings(tmp_path, quick=True, peers=(), workload=workload))) as measuring:
        assert next(measuring).text.endswith("50 keys, values of 700 bytes, 1 and 3 threads")
        for each in measuring:
            if isinstance(each, Row):
                rows.append(each)
                if each.system == "disk":  # the last row, while the nodes still run
                    break
        [last_node] = tmp_path.glob(f"*/n{nodes - 1}")
        copied = copy_node_files(last_node, tmp_path / "copy")
    with open_rig(copied) as node:
        values = node.content().values()
    assert len(values) == 50
    assert {len(value) for value in values if isinstance(value, bytes)} == {700}
    assert {"Write of 700 bytes, synced to disk": f"{name}, 3 threads on the leader"} in [row.case for row in rows]


def test_pipelined_writes_reach_the_whole_dict() -> None:
    """Otherwise etcd would be measured on fewer keys than replidict."""
    store = SimpleNamespace(pipelined_writes=lambda keys, *_: {"different keys": len(set(keys))})
    assert Jobs(store).writes(threads=64, seconds=5, keys=30_000, pipelined=True)["different keys"] > 29_000


@pytest.mark.parametrize("pipelined", [False, True])
def test_a_round_of_writes_includes_a_merge(pipelined: bool, tmp_path: Path) -> None:
    """Otherwise it would flatter replidict. However slow the machine is, the round makes all of its writes."""
    length = writes.length_of_round(Settings(tmp_path, quick=False, peers=()), "replidict", threads=64)
    assert LEAST_DUE_ROWS < length["count"] < 2 * LEAST_DUE_ROWS  # one merge, with time to end, but no second
    store = SimpleNamespace(
        set=lambda *_: None, pipelined_writes=lambda keys, _, __, seconds: {"count": len([*cycle_for(keys, seconds)])}
    )
    assert Jobs(store).writes(threads=3, count=100, pipelined=pipelined)["count"] == 100


def test_failed_writes_give_no_latency() -> None:
    """The short benchmark fails with the first error, instead of showing the figures of the other writes."""
    client = SimpleNamespace(call=lambda job: {"count": 5, "errors": 2, "error": "NotCommitted: why"})
    with pytest.raises(Failed, match="2 writes failed, the first with NotCommitted: why"):
        timed(client, "writes")


@pytest.mark.exhaustive
@needs_linux("the long benchmarks measure processes in /proc")
def test_a_quick_run_yields_positive_figures_for_every_case(tmp_path: Path) -> None:
    """A run writes the JSON, tables and Markdown that docs/reference/benchmarks.md is made from, and leaves no files
    behind."""
    files = tmp_path / "files"
    files.mkdir()
    command = [sys.executable, "-m", "benchmarks", "--quick", "reads", "writes"]
    command += ["--without", "etcd", "--without", "hashicorp/raft", "--without", "diskcache"]
    command += ["--json", str(tmp_path / "out.json"), "--markdown", str(tmp_path / "out.md"), "--directory", str(files)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert list(files.iterdir()) == []
    found = json.loads((tmp_path / "out.json").read_text())
    assert list(found) == ["writes", "reads"]
    for benchmark in found.values():
        about = benchmark["about"]
        assert about["quick"] and about["runs"] == 1 and about["cpus"] >= 1
        assert about["versions"].keys() >= {"python", "sqlite", "replidict", "pysyncobj"}
        assert about["left out"] == [
            f"{peer} is left out, as asked" for peer in ("etcd", "hashicorp/raft", "diskcache")
        ]
        assert benchmark["failed"] is None
        assert benchmark["caveats"] == []
        for row in benchmark["rows"]:
            timed = {name: figure for name, figure in row["figures"].items() if name != "CPU us"}  # in steps of 10 ms
            assert all(figure > 0 for [figure] in timed.values()), row
            assert {"p50 ms", "p50 us"} & row["figures"].keys()

    writes = found["writes"]["rows"]
    cases = {(row["system"], *row["case"].values()) for row in writes}
    systems = ["replidict", "PySyncObj", "PySyncObj, batched"]
    assert cases == {
        ("SQLite commit", "plain", ANY, ANY, 1),
        ("bare replication", "plain", 3, "leader", 1),
        ("replidict", "secret", 3, "leader", 1),
        ("replidict", "submit", 3, "leader", 64),
        *(("replidict", "plain", 1, "single node", threads) for threads in (1, 16)),
        *((system, "record", 3, "leader", 1) for system in systems),
        *product(systems, ["plain"], [3], ["leader", "follower"], [1, 16]),
    }
    compared = set(re.findall(r"  ([A-Za-z, ]+?)  +[\d.,]+x", done.stdout))
    assert {each.strip() for each in compared} == {"SQLite commit", "bare replication", *systems[1:]}
    assert "writes (1 of 2): starting" in done.stderr and "reads (2 of 2): replidict, local, leader" in done.stderr
    kinds = {(row["case"]["read"], row["case"]["at"]) for row in found["reads"]["rows"]}
    assert kinds == {("record", "leader"), *product(["local", "linearizable"], ["leader", "follower"])}
    text = (tmp_path / "out.md").read_text()
    assert re.search(r"\| 16 threads on a follower \| [\d,.]+/s<br>[^|]+(\| n/a ){3}\| [\d,.]+/s", text)
    plain_read = page.TABLES["headlines"]["rows"]["Plain read ²"]
    assert page.cell(found["reads"], plain_read | {"system": "replidict"}).endswith(" µs")
    assert "`python -m benchmarks writes --quick`, one round" in text and "Not measured yet" in text
    assert "writes: " in done.stdout


@pytest.mark.exhaustive
@needs_linux("the long benchmarks measure processes in /proc")
def test_costs_are_counted(tmp_path: Path) -> None:
    """`costs` reports instructions, memory and imports."""
    command = [sys.executable, "-m", "benchmarks", "--quick", "costs", "--json", tmp_path / "out"]
    subprocess.run(command, cwd=ROOT, timeout=300, check=True)
    figures = [each for row in load(tmp_path / "out")["costs"]["rows"] for each in row["figures"].items()]
    assert {unit for unit, _ in figures} == {"bytecodes", "bytes", "modules"} and all(n > 0 for _, [n] in figures)


@pytest.mark.skipif(etcd.missing() is not None, reason="etcd or grpcio is not installed")
def test_etcd_keeps_what_the_client_writes(tmp_path: Path) -> None:
    """A real etcd understands the hand-written messages, so the benchmark times real writes and reads."""
    with cluster(tmp_path, "etcd", 3) as members:
        for place in ("leader", "follower"):
            client = members.at(place)
            client.call("load", keys=20, piece=10)
            for kind in ("local", "linearizable"):
                assert client.call("reads", threads=2, seconds=0.1, kind=kind, keys=20)["count"] > 0
            assert client.call("writes", threads=2, seconds=0.1)["errors"] == 0
            client.call("clear_numbers", keys=3)
            moved = client.call("transactions", threads=4, seconds=0.2, keys=3)
            assert moved["count"] > 0 and moved["errors"] == 0
            assert client.call("sum_of_numbers", keys=3) == 0
        both = [members.at(place).submit("hand_overs", rounds=3, hold=0.05) for place in ("leader", "follower")]
        turns = sorted(turn for each in both for turn in each.result(60))
        assert len(turns) == 6 and all(then[0] > turn[1] for turn, then in pairwise(turns))
        assert members.at("follower").call("queue", waiters=3)["handover ms"] > 0
    assert list(tmp_path.iterdir()) == []


@pytest.mark.skipif(etcd.missing() is not None, reason="etcd or grpcio is not installed")
def test_the_pipelining_client_counts_only_what_etcd_has_done(tmp_path: Path) -> None:
    """Requests arrive whole, even if they exceed a frame, and together the window of the connection. A refused call
    raises, and so does a count of writes that differs from etcd's."""
    with cluster(tmp_path, "etcd", 1) as members:
        endpoint = overload.endpoint_of(members.leader())
        client = etcd.Etcd({"endpoint": endpoint})
        value = os.urandom(40_000)
        assert client.pipelined_updates([{"key": value}] * 20, in_flight=8)["count"] == 20
        assert client.get("key") == value
        assert client.pipelined_reads(["key"], 4, 0.05, local=False)["count"] > 0
        with pytest.raises(Failed, match="etcd refused a call"):
            client.pipelined_writes([""], value, 1, 0.05)
        with pytest.raises(Failed, match="counted 2 writes, but etcd's revision rose by 1"):
            client.pipelined_updates([{"key": value}, {}], in_flight=1)


@pytest.mark.exhaustive
@needs_linux("the long benchmarks measure processes in /proc")
@pytest.mark.parametrize("way", overload.WAYS)
def test_the_overload_benchmark_floods_a_node(way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For each way of connecting, the overload benchmark can write to a cluster without unknown outcomes, and read a
    value back. The patches make the run short and gentle."""
    if way == "etcd" and (why := etcd.missing()):
        pytest.skip(why)
    monkeypatch.setattr(overload, "MEASURED", 0.1)
    monkeypatch.setattr(overload, "TIMEOUT", 60)
    monkeypatch.setattr(overload, "IN_FLIGHT", 4)
    monkeypatch.setattr(etcd, "TIMEOUT", 60)
    monkeypatch.setattr(logging, "disable", lambda: None)  # which would silence all later tests
    with cluster(tmp_path, "etcd" if way == "etcd" else "replidict", 3) as nodes, ExitStack() as stack:
        endpoint = overload.endpoint_of(nodes.leader())
        assert overload.flood(way, endpoint, None)["unknown"] == 0
        assert overload.connect(way, endpoint, stack).get("key-0") == overload.VALUE


@pytest.mark.skipif(hashicorp.missing() is not None, reason="Go or hashicorp/raft is not installed")
def test_hashicorp_raft_takes_writes_and_reads(tmp_path: Path) -> None:
    """The Go program builds, elects a leader, and handles the operations that are timed."""
    with cluster(tmp_path, "hashicorp/raft", 3) as members:
        client = members.at("leader")
        members.fill(2000)
        assert client.call("reads", threads=2, seconds=0.1, kind="linearizable")["count"] > 0
        written = client.call("writes", threads=2, seconds=0.1)
        assert written["count"] > 0 and written["errors"] == 0
        refused = members.at("follower").call("writes", threads=1, seconds=0.1)
        assert refused["count"] == 0 and "not the leader" in refused["error"]
    assert list(tmp_path.iterdir()) == []


def test_hand_overs_are_between_processes() -> None:
    """A hand-over lasts from a release until another process has acquired the lock."""
    assert between([[(1.0, 2.0), (6.0, 7.0), (7.1, 8.0)], [(2.5, 5.0)]]) == [0.5, 1.0]


def test_percentiles() -> None:
    """Percentiles use the nearest-rank method."""
    ordered = [float(each) for each in range(1, 101)]
    assert [percentile(ordered, share) for share in (0.5, 0.99, 1.0)] == [50.0, 99.0, 100.0]
    assert percentile([7.0], 0.5) == 7.0
    assert percentile([], 0.5) == 0.0


def test_failures_are_counted_and_not_timed() -> None:
    """`run_threads` counts failed calls as errors, not as timed operations, so a system that fails fast doesn't look
    fast.
    """

    def fail(_: str) -> None:
        raise OSError("no")

    found = run_threads(fail, [["a"], ["b"]], 5.0)
    assert found["count"] == 0 and found["errors"] > 2 and found["error"] == "OSError: no"


def test_medians_and_ratios() -> None:
    """A ratio compares the medians of the same case. `ANY` in a case matches every value."""
    rows = [Row("replidict", {"nodes": 3, "threads": 1}, {"p50 ms": value}) for value in (9.0, 1.0, 2.0)]
    rows += [
        Row("etcd", {"nodes": 3, "threads": 1}, {"p50 ms": 4.0}),
        Row("etcd", {"nodes": 1, "threads": 1}, {"p50 ms": 100.0}),
        Row("floor", {"nodes": ANY, "threads": 1}, {"p50 ms": 1.0}),
    ]
    result = Result("name", "title", ("p50 ms",), ("etcd", "floor"))
    result.rows, result.runs = medians(rows)
    assert [len(run) for run in result.runs] == [3, 1, 1, 1]
    assert result.ratios(result.rows[0]) == {"etcd": {"p50 ms": 0.5}, "floor": {"p50 ms": 2.0}}
    assert result.ratios(result.rows[1]) == {}
    assert "0.500x" in plain(result)


@pytest.mark.exhaustive
def test_a_run_replaces_only_its_own_results(tmp_path: Path) -> None:
    """Running one benchmark keeps the saved figures of the others."""
    file = tmp_path / "results.json"
    file.write_text(page.RESULTS.read_text())
    command = [sys.executable, "-m", "benchmarks", "--quick", "bulk", "--json", str(file)]
    subprocess.run(command, cwd=ROOT, capture_output=True, timeout=120, check=True)
    before = load(page.RESULTS)
    after = load(file)
    assert [name for name in before if after[name] != before[name]] == ["bulk"]


def test_quick_runs_are_not_published(capsys: pytest.CaptureFixture[str]) -> None:
    """The figures of a quick run mean little, so they can't replace the published ones."""
    with pytest.raises(SystemExit):
        main(["--publish", "--quick"])
    assert "can't be combined with --quick" in capsys.readouterr().err


def test_the_pages_show_the_saved_results() -> None:
    """The published pages have every table once, with the saved figures. `--publish` renews all of them."""
    text = "".join(path.read_text(encoding="utf-8") for path in page.PAGES)
    saved = load(page.RESULTS)
    assert page.render(text, saved) == text, "run python -m benchmarks --publish --render"
    assert sorted(re.findall(r"<!-- table: (\S+) -->", text)) == sorted([*page.TABLES, "machine"])
    published = {each.name for each in BENCHMARKS if each.published}
    assert page.shown_benchmarks() <= published <= saved.keys()
    assert [name for name in published if saved[name]["failed"]] == []


def test_a_run_names_the_version_of_the_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After the version is raised for a release, the figures carry it without a new installation."""
    monkeypatch.setattr(replidict, "__version__", "99")
    assert machine.describe(tmp_path, peers=())["versions"]["replidict"] == "99"


def test_a_table_names_the_release_of_each_benchmark() -> None:
    """If a table combines several benchmarks and one is measured again, the table names the new release
    for that one.
    """
    saved = load(page.RESULTS)
    saved["reads"]["about"]["versions"]["replidict"] = "99"
    assert re.search(r"; `python -m benchmarks reads`, [^;]*replidict 99", page.table(page.TABLES["headlines"], saved))


def test_the_page_names_only_the_machines_of_its_own_figures() -> None:
    saved = load(page.RESULTS)
    saved["reads"]["about"]["processor"] = "the processor of a table"
    saved["usage"]["about"]["processor"] = "the processor of no table"
    text = page.render("<!-- table: machine --><!-- end -->", saved)
    assert "For `reads`:\n\n- Machine: the processor of a table" in text
    assert "of no table" not in text


def test_a_cell_combines_the_rounds() -> None:
    """A cell has the median of the rounds with two digits, unless it asks for their maximum."""
    rows = [
        {"system": "replidict", "case": {"threads": 1}, "figures": {"p50": [9.0, 0.8234, 0.5], "p99": [15239.0]}},
        {"system": "etcd", "case": {"threads": 1}, "figures": {"p50": [1.004]}},
    ]

    def cell(**selector: object) -> str:
        return page.cell({"rows": rows}, {"figure": "p50", **selector})

    assert cell(system="replidict", unit=" ms", **{"in brackets": "p99"}) == "0.82 ms (15,000)"
    assert cell(system="replidict", rounds="max") == "9"
    assert cell(system="replidict", range=True) == "0.82<br><small>0.50 to 9</small>"
    assert cell(system="etcd", **{"divided by": "replidict"}) == "1.2"
    assert cell(system="etcd") == "1.0"
    assert cell(system="etcd", threads=64) == "n/a"
    with pytest.raises(ValueError, match="matches 2 rows"):
        cell(threads=1)


@pytest.mark.parametrize(("figure", "best"), [("p50 ms", "2"), ("per s", "3"), ("payload MiB/s", "3")])
def test_a_peer_is_shown_with_its_better_setting(figure: str, best: str) -> None:
    """The better setting has the lower median latency, or the higher median rate."""
    rounds = {"one": [2, 2, 9], "other": [1, 3, 3]}
    rows = [{"system": system, "case": {}, "figures": {figure: each}} for system, each in rounds.items()]
    assert page.cell({"rows": rows}, {"figure": figure, "best of": ["one", "other", "absent"]}) == best


def test_failures_are_in_the_report() -> None:
    """A benchmark that failed is reported as failed, not left out. So are single calls that failed."""
    about = {"versions": {"replidict": "1"}, "date": "2026-01-01T00:00:00", "runs": 1, "quick": False}
    result = Result("restart", "title", caveats=["3 of the calls failed"], failed="Failed: why", about=about)
    assert "FAILED: Failed: why" in plain(result) and "3 of the calls failed" in plain(result)
    table = page.table(page.TABLES["restart"], {"restart": result.as_json()})
    assert "**This benchmark failed**" in table and "3 of the calls failed" in table and "why" not in table
