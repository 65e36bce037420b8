"""A short part of the suite on an emulated macOS, and backup and restore on a Python of 32 bits."""

import subprocess
import sys

import pytest

from replidict import ReplicatedDict
from tests.support.platforms import needs_linux
from tools import i386

pytestmark = [pytest.mark.slow, needs_linux("it is the host of the other platforms")]

ON_MACOS = [
    "tests/runtime/test_operating_system.py",
    "tests/node/test_restarts.py::test_downtime_counts",
    "tests/node/test_restarts.py::test_the_leases_of_the_previous_process_end_at_once",
    "tests/node/test_cluster.py::test_restart_of_all",
    "tests/node/sharing/test_node_process.py::test_nothing_of_the_program_is_inherited",
    "tests/storage/test_failing_disk.py::test_a_node_keeps_its_locks_if_its_files_are_read",
    "tests/storage/test_wal.py::test_on_macos_the_node_syncs_each_commit_itself",
]

ON_32_BITS = """
import sys
from click.testing import CliRunner
from replidict import ReplicatedDict
from replidict.cli.main import main

def command(*words):
    done = CliRunner().invoke(main, words, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.output

assert sys.maxsize < 2**32
command("restore", "backup", "second")
with ReplicatedDict("second", timeout=60) as d:
    assert d.revision > 2**32
    assert d.status().max_dict_bytes < 2**31
    d["key"] = "new"
    d.increment("sum", 2.9999)
    d.backup("backup of 32 bits")
assert "new" in command("history", "second", "key")
command("restore", "second", "third")
"""


def run(*command, cwd):
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=500, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_on_an_emulated_macos():
    """Selected tests pass on an emulated macOS, without /proc and with the code that is only for macOS."""
    tests = [sys.executable, "-m", "pytest", "-x", "-p", "no:cacheprovider", *ON_MACOS]
    assert "skipped" not in run(sys.executable, "-m", "tools.macos", *tests, cwd=i386.ROOT)


@pytest.mark.exhaustive
@pytest.mark.skipif(not i386.PYTHON.exists(), reason="needs Python for i386: run `python -m tools.i386 -V`")
def test_backup_and_restore_on_32_bits(tmp_path):
    """A 32-bit Python can restore a backup from this one, although the revisions then exceed 32 bits, and this Python
    can read the files that it writes. A float sum is rounded in the same way on both.
    """
    with ReplicatedDict(tmp_path / "first", timeout=60) as d:
        d.update({"key": "old", "sum": 1e16})
        d.backup(tmp_path / "backup")
    run(i386.PYTHON, "-c", ON_32_BITS, cwd=tmp_path)
    ReplicatedDict.restore(tmp_path / "backup of 32 bits", tmp_path / "fourth")
    for name in ("second", "third", "fourth"):
        with ReplicatedDict(tmp_path / name, timeout=60) as d:
            assert d == {"key": "new", "sum": 1e16 + 2.9999}
