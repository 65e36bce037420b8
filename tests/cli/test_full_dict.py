"""What the command and the HTTP API say when the dict is full."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from replidict import Options
from replidict.cli.main import main
from replidict.http import server
from tests.support.clusters import Dict, free_addresses
from tests.support.command import run, stdout_of
from tests.support.http import assert_problem, client_of


@pytest.fixture
def full(tmp_path: Path) -> Iterator[Dict]:
    [address] = free_addresses(1)
    with Dict(tmp_path / "node", address=address, options=Options(max_dict_bytes=10_240), timeout=60) as d:
        d["a"] = "x" * 9800
        yield d


def test_the_command(full: Dict) -> None:
    """On a full dict, `set` and `import` exit with status 5, as on a full disk, and `status` shows the size."""
    for done in (run(full, "set", "b", "1"), run(full, "import", "-", given=json.dumps({"b": 1}).encode())):
        assert (done.exit_code, "the dict is full" in done.stderr) == (5, True), done.output
    assert " 9.8 KiB of at most 10.0 KiB (98%)\n" in stdout_of(full, "status")


def test_http(full: Dict) -> None:
    """On a full dict, an HTTP write gets status 507, and the metrics show the size and the limit."""
    with client_of(full) as client:
        assert "Delete keys" in assert_problem(client.put("/kv/b", content=b"1"), "dict-full", 507)
        metrics = client.get("/metrics").text.splitlines()
    assert {"replidict_dict_bytes 10064.0", "replidict_max_dict_bytes 10240.0"} <= set(metrics)


@pytest.mark.parametrize(
    ("text", "expected"),
    [("5000", 5000), ("500MB", 500_000_000), ("1.5 GiB", 3 << 29), ("2Gi", 2 << 30), ("half", None), ("0", None)],
)
def test_the_flag_of_serve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, expected: int | None) -> None:
    """`serve --max-dict-bytes` takes a size with an optional unit. Anything else is a usage error that
    names the flag."""
    runs: list[tuple[Any, ...]] = []
    monkeypatch.setattr(server, "run", lambda *given: runs.append(given))
    words = ["serve", "--addr=a:1", "--http=:2", "--bootstrap", "--data", str(tmp_path), "--max-dict-bytes", text]
    done = CliRunner().invoke(main, words)
    if expected is None:
        assert (done.exit_code, "--max-dict-bytes" in done.stderr) == (2, True), done.output
    else:
        assert [each.max_dict_bytes for each in runs[0] if isinstance(each, Options)] == [expected]
