"""The demo and the examples, run as a user runs them."""

import asyncio
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from examples import chat
from examples.settings import DEFAULTS, edit, reload_on_change
from examples.unique_ids import take_block
from replidict import AccessDenied, DictFull, DiskFull, Options, OutcomeUnknown, ReplicatedDict
from replidict.testing import Cluster, fail_next
from tests.support.clusters import wait_until
from tests.support.processes import command_lines

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
DONE = {
    "chat": "300 lines, heard on three nodes in the same order: True",
    "cron": "all machines have stopped",
    "fenced_worker": "nothing is moved: the lock 'accounts' is not \\(or no longer\\) held with the token 1: .*",
    "services": "one is draining: +10.0.0.2:25 draining",
    "job_queue": "40 jobs, 40 done, including job 1, whose first worker has gone",
    "settings": "in maintenance: False",
    "state_machine": r"after its restart, node 0 has \['ann', 'bob', 'eve', 'joe'\]",
    "transfer": r"\d+ transfers were made, \d+ refused, and the sum is 100\.00",
    "unique_ids": "7500 numbers on 3 nodes, 7500 of them different",
}


@contextmanager
def example(name: str, temporary: Path, *arguments: str, by_path: bool = False) -> Iterator[subprocess.Popen[str]]:
    """A running example that keeps its data in `temporary`.

    It runs as a module in the project's folder. With `by_path`, it runs as a script in another folder, where only
    replidict is installed.
    """
    with TemporaryDirectory() as elsewhere:
        settings = os.environ | {"TMPDIR": str(temporary)}
        if by_path:
            os.symlink(ROOT / "replidict", Path(elsewhere, "replidict"))
            libraries = [path for path in sys.path if path.endswith("-packages")]  # without the project's own folder
            settings["PYTHONPATH"] = os.pathsep.join([elsewhere, *libraries])
        program = ["-S", str(ROOT / "examples" / f"{name}.py")] if by_path else ["-m", f"examples.{name}"]
        with subprocess.Popen(
            [sys.executable, "-W", "error", *program, *arguments],
            cwd=elsewhere if by_path else ROOT,
            env=settings,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            try:
                yield process
            finally:
                process.kill()


def running(temporary: Path) -> list[str]:
    """The command lines of the processes that work in this directory."""
    return [line for line in map(" ".join, command_lines().values()) if str(temporary) in line]


def assert_nothing_is_left(temporary: Path) -> None:
    assert running(temporary) == [] and list(temporary.iterdir()) == []


def output_of(name: str, temporary: Path, *arguments: str, by_path: bool = True, timeout: float = 150) -> str:
    """Run an example to its end, and return its output. It must succeed."""
    with example(name, temporary, *arguments, by_path=by_path) as process:
        output, _ = process.communicate(timeout=timeout)
    assert process.returncode == 0, output
    return output


def test_demo(tmp_path: Path) -> None:
    """After its leader was killed, the cluster has every entry on every node. The demo leaves nothing behind."""
    output = output_of("demo", tmp_path, by_path=False)
    lines = output.splitlines()
    last = re.fullmatch(r"All ([\d,]+) entries are on all 3 nodes\.", lines[-1])
    assert last, output
    total = int(last[1].replace(",", ""))
    assert total > 100_000
    held = f"entries {total}, missing 0, different 0, unexpected 0, order the same"
    for name in ("n1", "n2", "n3"):
        assert f"  {name}  d['hello'] is 'distributed'" in lines
        assert f"  {name}  {held}" in lines
    assert sum(line.endswith("is 'still works'") for line in lines) == 1
    assert any(re.search(r"^kill -9 \d+: n\d, the leader, is dead", line) for line in lines)
    for figure in ("load", "without a leader", "catch-up", "size on disk"):
        assert any(re.match(rf"  {figure} +[\d.,]+  ", line) for line in lines), figure
    assert "\r" not in output
    assert_nothing_is_left(tmp_path)


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
def test_demo_that_is_stopped_leaves_nothing_running(number: signal.Signals, tmp_path: Path) -> None:
    """A demo that is stopped ends its nodes and says so. If it is killed, its nodes end by themselves."""
    with example("demo", tmp_path) as process:
        assert process.stdout is not None
        while not (line := process.stdout.readline()).startswith("Every character"):
            assert line, "the demo ended too early"
        assert len(running(tmp_path)) == 3
        process.send_signal(number)
        rest = process.stdout.read()
    if number == signal.SIGKILL:
        assert process.returncode == -signal.SIGKILL
        wait_until(lambda: not running(tmp_path), "the nodes have finished their writes and ended", 15)
    else:
        assert process.returncode == 1
        assert rest.endswith(f"stopped: {number.name}\n")
        assert_nothing_is_left(tmp_path)


@pytest.mark.exhaustive
def test_demo_whose_node_dies_fails(tmp_path: Path) -> None:
    """If a node dies unexpectedly, the demo fails, and nothing is left running."""
    with example("demo", tmp_path, by_path=True) as process:
        assert process.stdout is not None
        pids = []
        while not (line := process.stdout.readline()).startswith("Every character"):
            assert line, "the demo ended too early"
            pids += [int(pid) for pid in re.findall(r"process (\d+)", line)]
        for pid in pids:
            with suppress(ProcessLookupError):  # the demo ends the other nodes once it notices
                os.kill(pid, signal.SIGKILL)
        rest = process.stdout.read()
    assert process.returncode == 1
    assert "has ended" in rest
    assert_nothing_is_left(tmp_path)


@pytest.mark.parametrize("name", DONE)
def test_example(name: str, tmp_path: Path) -> None:
    """The example ends with the expected line, apart from log lines about a lost peer, and leaves nothing behind."""
    output = output_of(name, tmp_path, timeout=60)
    printed = [line for line in output.splitlines() if ": no connection to " not in line]  # logged at any time
    assert re.fullmatch(DONE[name], printed[-1]), output
    assert list(tmp_path.iterdir()) == []


def test_settings_whose_deletion_was_missed(tmp_path: Path) -> None:
    """If the watcher in the settings example misses a deletion, the setting still gets its default back."""
    applied: dict[str, Any] = {}
    go_on = threading.Event()

    def apply(name: str, value: Any) -> None:
        applied[name] = value
        if value == "held up":
            go_on.wait()

    with ReplicatedDict[str, Any](tmp_path / "n", options=Options(history_entries=1)) as d:
        d["max_upload_mb"] = 80
        with reload_on_change(d, apply):
            wait_until(lambda: applied.get("max_upload_mb") == 80, "it was applied")
            d["log_level"] = "held up"
            wait_until(lambda: applied.get("log_level") == "held up", "it is being applied")
            del d["max_upload_mb"]
            d["log_level"] = "DEBUG"
            d["log_level"] = "INFO"
            go_on.set()
            wait_until(lambda: applied == DEFAULTS, "all have their defaults")


def test_settings_ignore_the_other_keys_of_the_dict(d) -> None:
    """Other keys are not applied as settings, and deleting one doesn't end the watcher."""
    applied: dict[str, Any] = {}
    d["session/1"] = "before"
    with reload_on_change(d, applied.__setitem__):
        d["session/2"] = "after"
        del d["session/1"]
        d["log_level"] = "ERROR"
        wait_until(lambda: applied.get("log_level") == "ERROR", "it was applied")
    assert applied == DEFAULTS | {"log_level": "ERROR"}


def test_a_setting_that_has_its_default_can_be_edited(d) -> None:
    """The key of such a setting is absent, but the editor has seen the default."""
    assert not edit(d, "max_upload_mb", 50, 10)
    assert edit(d, "max_upload_mb", DEFAULTS["max_upload_mb"], 80)
    assert d["max_upload_mb"] == 80


@pytest.mark.parametrize("error", [DictFull, DiskFull, AccessDenied])
def test_a_block_of_ids_is_refused_if_no_retry_can_help(d, error) -> None:
    """The caller gets the error."""
    fail_next(d, error)
    with pytest.raises(error):
        take_block(d, "ids", 10)


def test_a_block_of_ids_with_an_unknown_outcome_is_never_used(d) -> None:
    """The caller gets the next block."""
    fail_next(d, OutcomeUnknown, applied=True)
    assert take_block(d, "ids", 10) == range(10, 20)


def test_one_node_opens_the_door_of_the_chat() -> None:
    """The doorkeeper stays the leader, so that the other nodes don't take their turns."""
    with Cluster(timeout=60) as nodes, nodes[0].watch("door") as watch:
        asyncio.run(chat.main([node.aio for node in nodes]))
        assert watch.next(0) is not None
        assert watch.next(0) is None


@pytest.mark.exhaustive
def test_web_hosts(tmp_path: Path) -> None:
    """The workers on three hosts share a counter and settings, and the job survives the worker that runs it."""
    output = output_of("web_hosts", tmp_path, "2")
    last = re.fullmatch(r"60 requests, counted 60 times, by (\d+) processes of 3 hosts", output.splitlines()[-1])
    assert last and int(last[1]) >= 3, output
    assert_nothing_is_left(tmp_path)


def test_every_example_is_tested() -> None:
    """A new example needs a test, here or elsewhere."""
    helpers = {"__init__", "demo", "demo_node", "local"}
    # These have their own tests.
    elsewhere = {"copy_store", "notes_hosts", "notes_service", "order_service", "web_hosts", "web_service"}
    assert {file.stem for file in (ROOT / "examples").glob("*.py")} - helpers - elsewhere == set(DONE)
