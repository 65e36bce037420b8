"""`share=True` in frozen programs, which have no interpreter to start as the node process."""

import os
import subprocess
import sys

import pytest

from tests.support.clusters import wait_until
from tests.support.share import left_nothing_behind, node_pid, open_shared

pytestmark = pytest.mark.exhaustive

UNUSED = ["attr", "attrs", "cryptography", "fsspec", "numpy", "pandas", "pkg_resources", "pydantic", "pydantic_core",
          "setuptools", "tkinter", "yaml"]  # fmt: skip
"""Optional packages that the program doesn't need. Bundling them, with all that they import, would take minutes."""

PROGRAM = """
import sys
from replidict import Options, ReplicatedDict

with ReplicatedDict(sys.argv[1], share=True, timeout=120, options=Options(durability="process")) as d:
    print(d.increment("starts"), flush=True)
    sys.stdin.read()
"""


def test_pyinstaller(tmp_path):
    """A one-file executable starts itself as the node process, without running the program's code there. That process
    outlives the program, and removes its unpacked files when it exits."""
    (tmp_path / "program.py").write_text(PROGRAM)
    unused = [f"--exclude-module={name}" for name in UNUSED]
    build = [sys.executable, "-m", "PyInstaller", "--onefile", "--log-level=WARN", *unused, "program.py"]
    settings = {"PYINSTALLER_CONFIG_DIR": str(tmp_path), "PYINSTALLER_ZLIB_COMPRESSION_LEVEL": "1"}
    built = subprocess.run(build, cwd=tmp_path, env=os.environ | settings, capture_output=True, text=True, check=False)
    lacks_library = "Python shared library" in built.stderr or "built without a shared library" in built.stderr
    if built.returncode and lacks_library:
        pytest.skip("PyInstaller needs a Python with a shared libpython")
    assert built.returncode == 0, built.stderr
    path = tmp_path / "d"
    unpacked = tmp_path / "unpacked"
    unpacked.mkdir()
    command = [tmp_path / "dist" / "program", path]
    environment = os.environ | {"TMPDIR": str(unpacked)}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        assert program.stdout.readline() == b"1\n"
        node = node_pid(path)
        with open_shared(path, timeout=60.0) as d:
            assert program.communicate() == (b"", None)
            assert program.returncode == 0
            assert d.increment("starts") == 2
            assert node_pid(path) == node
            assert len(list(unpacked.iterdir())) == 1
    wait_until(lambda: left_nothing_behind(path) and not list(unpacked.iterdir()), "nothing is left")


def test_other_frozen_programs_run_the_node_themselves(tmp_path, monkeypatch):
    """In a frozen program without the PyInstaller hook, the first dict runs the node in its own process. When that dict
    is closed, another one takes over."""
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with open_shared(tmp_path / "d", timeout=0.0):
        assert node_pid(tmp_path / "d") == os.getpid()
    with open_shared(tmp_path / "d") as first, open_shared(tmp_path / "d") as second:
        assert [first.increment("n"), second.increment("n")] == [1, 2]
        assert first.status().sharing == "host"
        first.close()
        assert second.increment("n") == 3
    assert left_nothing_behind(tmp_path / "d")
