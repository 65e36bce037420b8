"""Long work shows its progress, and short work shows nothing."""

import logging
import re
import shutil
import time
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from replidict import ReplicatedDict
from replidict.cli import output
from replidict.cli.main import main
from replidict.client.rpc import Client
from replidict.raft import install_snapshot
from replidict.runtime import progress
from replidict.storage import snapshot
from replidict.storage.archive import node_files
from replidict.storage.recovery import survivors
from tests.support.clusters import QUICK, free_addresses, wait_until
from tests.support.internals import copy_of


@pytest.fixture
def slow_down(monkeypatch, caplog):
    """A function after which each piece of work seems to take ten seconds."""
    caplog.set_level(logging.INFO, "replidict")
    monkeypatch.setattr(progress, "REPORT_EVERY", 100)

    def patch():
        for module in (progress, output):
            monkeypatch.setattr(module, "clock", count(step=10).__next__)

    return patch


@pytest.fixture
def node(tmp_path):
    """A node with some keys, which keeps few log entries."""
    options = replace(QUICK, log_retain=1)
    with ReplicatedDict(tmp_path / "d", address=free_addresses(1)[0], options=options) as node:
        node.update(dict.fromkeys(range(512), 1))
        yield node


def test_a_line_after_five_seconds_and_then_every_ten(monkeypatch):
    """However often a task reports, it logs only a few lines."""
    monkeypatch.setattr(progress, "clock", count().__next__)
    lines = []
    report = progress.logged("loading", lines.append)
    for second in range(1, 20):
        report(0 if second < 10 else second / 20)
    assert lines == ["loading: still in progress after 5 s", "loading: 75% done after 15 s"]


def test_connecting_and_backing_up_log_their_progress(node, slow_down, caplog, tmp_path):
    """Both the program and the node say what they are doing."""
    slow_down()
    with ReplicatedDict.connect(node.status().address) as d:
        d.backup(tmp_path / "backup")
    tasks = "copying the dict", "making a backup", "downloading a backup: still in progress", "checking its backup"
    wait_until(lambda: all(task in caplog.text for task in tasks), "all tasks are logged")


@pytest.mark.slow
def test_joining_logs_its_progress(node, slow_down, caplog, tmp_path, monkeypatch):
    """A new member says how much of the snapshot it has received, and then loaded."""
    monkeypatch.setattr(install_snapshot, "CHUNK_BYTES", 4096)
    wait_until(lambda: node.increment("n") and copy_of(node).store.log.start.index, "the log is cut")
    slow_down()
    with ReplicatedDict(tmp_path / "new", address=free_addresses(1)[0], join=node.status().address, options=QUICK):
        wait_until(lambda: "loading the leader's snapshot" in caplog.text, "loading is logged")
    assert "receiving the leader's snapshot" in caplog.text


@pytest.mark.parametrize("is_terminal", [False, True])
def test_inspect_shows_only_a_long_check(node, slow_down, tmp_path, monkeypatch, is_terminal):
    """The progress goes to standard error, and the result stays the same."""
    monkeypatch.setattr(output, "is_terminal", lambda stream: is_terminal)
    monkeypatch.setattr("click._termui_impl.isatty", lambda stream: is_terminal)
    arguments = ["inspect", "--json", str(node.backup(tmp_path / "backup").path)]
    short = CliRunner().invoke(main, arguments)
    slow_down()
    long = CliRunner().invoke(main, arguments)
    assert (short.stderr, short.stdout) == ("", long.stdout)
    assert ("Checking (20 s)  [#" if is_terminal else "% done after 20 s") in long.stderr


def test_loading_a_directory_shows_its_progress(node, slow_down, tmp_path, caplog):
    """`inspect` prints it, and a node that starts logs it."""
    address = node.status().address
    node.close()
    slow_down()
    assert "% done after" in CliRunner().invoke(main, ["inspect", str(tmp_path / "d")]).stderr
    ReplicatedDict(tmp_path / "d", address=address, options=QUICK).close()
    assert "loading the dict: 19% done" in caplog.text


@pytest.mark.parametrize("is_merged", [False, True])
def test_progress_stays_out_of_the_result(slow_down, tmp_path, is_merged):
    """With `2>&1` or `nohup`, a line of progress would damage an export, or a result in JSON."""
    slow_down()
    errors = tmp_path / ("out" if is_merged else "errors")
    with (
        open(tmp_path / "out", "a") as stdout,
        open(errors, "a") as stderr,
        redirect_stdout(stdout),
        redirect_stderr(stderr),
        output.progress("Export") as show,
    ):
        show(0.5)
    assert errors.read_text() == ("" if is_merged else "Export: 50% done after 10 s\n")


def test_recover_shows_the_progress_of_reading_the_disks(node, slow_down, tmp_path):
    """It loads the dict of each survivor before it asks anything."""
    node.close()
    slow_down()
    assert "Checking: 19% done" in CliRunner().invoke(main, ["recover", str(tmp_path / "d")]).stderr


@pytest.mark.slow
def test_a_command_shows_that_it_waits_for_a_directory_to_load(slow_down, tmp_path):
    """Its result stays the same."""
    with ReplicatedDict(tmp_path / "d") as d:
        d["key"] = 1
    slow_down()
    result = CliRunner().invoke(main, ["get", "key", "--node", str(tmp_path / "d")])
    assert result.stdout == "1\n"
    assert "Loading: still in progress" in result.stderr


def test_an_export_to_a_pipe_prints_no_progress(node, slow_down):
    """Something like ssh may merge the two streams later."""
    slow_down()
    result = CliRunner().invoke(main, ["export", "--node", node.status().address])
    assert (result.exit_code, result.stderr) == (0, "")


def test_a_bar_at_zero_estimates_no_time(slow_down, monkeypatch, capsys):
    """Without any progress, click would announce about an hour. The estimate appears once there is progress."""
    monkeypatch.setattr(output, "is_terminal", lambda stream: True)
    monkeypatch.setattr("click._termui_impl.isatty", lambda stream: True)
    slow_down()
    with output.progress("Loading", only_if_long=True) as show:
        monkeypatch.setattr("click._termui_impl.time", SimpleNamespace(time=lambda: time.time() + 5))
        show(0)
        assert capsys.readouterr().err.rstrip().endswith("0%")
        show(0.5)
        assert re.search(r"50% +\d+:\d\d:\d\d", capsys.readouterr().err)


@pytest.mark.slow
@pytest.mark.parametrize(("command", "is_shown"), [("export", False), ("status", True)])
def test_loading_stays_out_of_an_export(slow_down, tmp_path, monkeypatch, command, is_shown):
    """With `docker exec -t`, everything on the terminal ends up in the exported file."""
    ReplicatedDict(tmp_path).close()
    monkeypatch.setattr(output, "is_terminal", lambda stream: True)
    monkeypatch.setattr("click._termui_impl.isatty", lambda stream: True)
    slow_down()
    result = CliRunner().invoke(main, [command, "--node", str(tmp_path)])
    assert result.exit_code == 0
    assert ("Loading" in result.stderr) == is_shown


def test_each_survivor_has_its_share_of_the_progress(node, tmp_path):
    """The progress doesn't start over with the second disk."""
    node.close()
    other = shutil.copytree(tmp_path / "d", tmp_path / "other")
    reports = []
    with survivors(tmp_path / "d", [other], reports.append):
        assert reports == sorted(reports) and 0.5 in reports


def test_ttls_count_towards_the_progress_of_a_check(d, tmp_path, monkeypatch):
    """They are checked after the keys, so a backup in which each key has one is only half checked by then."""
    d.set_many(dict.fromkeys(range(100), 1), ttl=1000)
    backup = d.backup(tmp_path / "backup")
    monkeypatch.setattr(snapshot, "CHECK_ROWS", 50)
    reports = []
    snapshot.check(backup.path, progress=reports.append)
    assert reports == pytest.approx([0, 0.75, 1], abs=0.05)


def test_checking_the_history_shows_its_progress(node, tmp_path, monkeypatch):
    """Each snapshot has an equal share."""
    file = node.backup(tmp_path / "backup").path
    monkeypatch.setattr(node_files, "automatic_snapshots", lambda directory: [(file, "id")] * 2)
    reports = []
    assert node_files.damage_in_history(tmp_path, reports.append) == []
    assert set(reports) == {0, 0.5}


def test_a_download_keeps_its_progress_while_it_waits(tmp_path):
    """The progress doesn't fall back to zero between two chunks."""

    def stream(request):
        for _ in range(2):
            client.meanwhile()
            yield SimpleNamespace(data=b"x", total_bytes=2)

    client = SimpleNamespace(stream=stream)
    reports = []
    Client.download_backup(client, tmp_path / "backup", reports.append)
    assert reports == [0, 0.5, 0.5, 1]
