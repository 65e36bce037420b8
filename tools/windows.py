"""Runs some of the tests with Python for Windows, under Wine: `make windows`, or `python -m tools.windows [TEST ...]`.

This needs `micromamba`, which downloads Python, and Wine, which is installed automatically for root if there is
`apt-get`.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.serving import ROOT

BIN = Path(sys.executable).parent
FOLDER = ROOT / ".venv" / "windows"
PYTHON = FOLDER / "python"
VERSION = "3.15"

TOOLS = ["pytest", "psutil", "hypothesis", "trustme", "httpx2", "cryptography<43"]
"""What the tests need. Later releases of cryptography don't run under Debian's Wine."""

SUITE = [
    "tests/runtime/test_operating_system.py",
    "tests/runtime/test_windows.py",
    "tests/runtime/test_poller.py",
    "tests/test_host_program.py::test_the_import",
    "tests/node/sharing/test_loopback.py",
    "tests/api/test_dict.py",
    "tests/storage/test_store.py",
    "tests/node/test_cluster.py",
    "tests/node/test_crashes.py",
    "tests/api/test_locks.py",
    "tests/api/test_transactions.py",
    "tests/aio/test_async_dict.py",
    "tests/node/test_backup.py",
    "tests/client/test_connect.py",
]

LEFT_OUT = "not everybody_has_a_turn and not takes_no_memory"
"""The first takes minutes under Wine, and the second one asks Linux how much memory it has used."""


def main(tests: list[str]) -> int:
    """Install what is missing, run the tests, and return their exit status."""
    if shutil.which("wine") is None and shutil.which("apt-get") and os.geteuid() == 0:
        run("apt-get", "update", "-qq")
        run("apt-get", "install", "-qq", "-y", "wine", "wine64")
    for program in ("wine", "micromamba"):
        if shutil.which(program) is None:
            sys.exit(f"{program} is not installed, and the tests for Windows need it")
    ready = FOLDER / f"ready-{VERSION}"
    if not ready.exists():
        install()
        ready.touch()
    settings = {"WINEPREFIX": str(FOLDER / "wine"), "WINEDEBUG": "-all", "DISPLAY": "", "PYTHONPATH": f"Z:{ROOT}"}
    # The package isn't installed under Wine, so pytest doesn't find its plugin by itself.
    command = ["wine", str(PYTHON / "python.exe"), "-X", "utf8", "-m", "pytest", "-p", "no:cacheprovider", "-rs",
               "-p", "_replidict_pytest", "-k", LEFT_OUT]  # fmt: skip
    with subprocess.Popen(
        [*command, *(tests or SUITE)],
        cwd=ROOT,
        env=os.environ | settings,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,  # under Wine, Python can't write its output to a file
        stderr=subprocess.STDOUT,
    ) as python:
        assert python.stdout is not None
        while chunk := os.read(python.stdout.fileno(), 65536):
            sys.stdout.buffer.write(chunk)
            sys.stdout.flush()
    return python.returncode


def install() -> None:
    """Install Python for Windows, and what the package and the tests need."""
    shutil.rmtree(FOLDER, ignore_errors=True)
    run("micromamba", "create", "--quiet", "--yes", "--prefix", PYTHON, "--platform", "win-64", "--channel",
        "conda-forge", f"python={VERSION}")  # fmt: skip
    # WMI queries and CopyFile2 crash under Debian's Wine. Without them, `platform` and `shutil` use other calls.
    (PYTHON / "DLLs" / "_wmi.pyd").unlink()
    (PYTHON / "Lib" / "sitecustomize.py").write_text("import _winapi\ndel _winapi.CopyFile2\n")
    run(BIN / "uv", "pip", "install", "--quiet", "--target", PYTHON / "Lib" / "site-packages", "--python-platform",
        "windows", "--python-version", VERSION, "--requirement", ROOT / "pyproject.toml", "--extra", "serve",
        *TOOLS)  # fmt: skip


def run(*command: str | Path) -> None:
    """Run a command. Raises an error if it fails."""
    subprocess.run(command, check=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
