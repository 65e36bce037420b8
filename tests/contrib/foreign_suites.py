"""The test suites of the libraries that `replidict.contrib` adapts to. They are in the source packages of the installed
releases, but not in their wheels.

`python -m tests.contrib.foreign_suites` downloads them (`make foreign-suites`), and the older series of Patroni.

These are the results:

    Django       All 54 pass with pickle, and 47 without.
    APScheduler  All 48 pass with pickle, and 46 without.
    Celery 5.7   Its tests of tasks, canvas and inspect pass as with Redis, except three that look into Redis.
    kombu        All that it runs with Redis pass.
    cachelib     All 26 pass.
    limits       All 61 pass.
    tooz         81 of 83 pass. Two are for other drivers.
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import xml.etree.ElementTree as ET
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest

from replidict.contrib.patroni_launchers import TESTED
from tests.support.serving import ROOT

FOLDER = ROOT / ".venv" / "foreign-suites"
PACKAGES = ["django", "apscheduler", "cachelib", "limits", "celery", "kombu"]
OLDER_PATRONI = FOLDER / f"patroni-{TESTED[0]}"
"""A folder for `PYTHONPATH`, with which that series takes the place of the installed one."""


def _place(package: str) -> Path:
    return FOLDER / f"{package}-{version(package)}"


def fetch(package: str) -> None:
    """Download the tests of a package, unless they are there already."""
    if _place(package).exists():
        return
    with tempfile.TemporaryDirectory() as scratch:
        wanted = f"{package}=={version(package)}"
        arguments = ["--quiet", "--no-deps", "--no-binary", package, "--dest", scratch, wanted]
        subprocess.run([sys.executable, "-m", "pip", "download", *arguments], check=True)
        (source,) = Path(scratch).iterdir()
        fresh = Path(scratch) / "tests"
        with tarfile.open(source) as archive:
            archive.extractall(fresh)
        (root,) = fresh.iterdir()
        _place(package).mkdir(parents=True)
        name = "t" if (root / "t").exists() else "tests"
        shutil.move(root / name, _place(package) / name)


def fetch_older_patroni() -> None:
    """Install the latest release of the older series into `OLDER_PATRONI`, unless it is there already."""
    if not OLDER_PATRONI.exists():
        arguments = ["--quiet", "--no-deps", "--target", OLDER_PATRONI, f"patroni=={TESTED[0]}.*"]
        subprocess.run([sys.executable, "-m", "pip", "install", *arguments], check=True)


def folder_with_tests_of(package: str) -> Path:
    """Return the folder that has a package's tests in `tests` or `t`. If they are missing, skip the calling test."""
    if not _place(package).exists():
        pytest.skip(f"the source package of {package} is not here: make foreign-suites")
    return _place(package)


def run(script: str, *arguments: str | Path, cwd: Path = ROOT) -> subprocess.Popen[str]:
    """Start a suite in a process of its own. `script` is one of the modules in this folder, which prints the
    outcome."""
    command = [sys.executable, "-m", script, *map(str, arguments)]
    return subprocess.Popen(command, cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def outcome(process: subprocess.Popen[str]) -> dict[str, Any]:
    """Wait for a suite. Returns the number of tests, and the names of those that failed or were skipped."""
    out, err = process.communicate(timeout=300)
    assert out, err
    found: dict[str, Any] = json.loads(out.splitlines()[-1])
    return found | {"text": out + err}


def results_of(package: str, root: Path, *arguments: str, below: str = "") -> list[tuple[str, str]]:
    """Run a package's own tests with its adapter, in an empty directory. Returns the same as `run_tests`."""
    folder = folder_with_tests_of(package) / below
    shutil.copy(Path(__file__).with_name(f"{package}_suite.py"), root / "test_suite.py")
    return run_tests(root, "test_suite.py", *arguments, PYTHONPATH=str(folder))


def run_tests(root: Path, *arguments: str, **environment: str) -> list[tuple[str, str]]:
    """Run tests in another process. Returns each test's name with its messages, which are empty if it passed."""
    command = [sys.executable, "-m", "pytest", "-q", "--junitxml=result.xml", *arguments]
    subprocess.run(command, cwd=root, env=os.environ | environment, capture_output=True, timeout=300)
    cases = ET.parse(root / "result.xml").iter("testcase")
    return [(str(case.get("name")), "".join(case.itertext())) for case in cases]


if __name__ == "__main__":
    for each in PACKAGES:
        fetch(each)
    fetch_older_patroni()
