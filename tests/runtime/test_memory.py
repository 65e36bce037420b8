"""Finding out how much memory a process may use."""

import ctypes
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from replidict.runtime import memory
from replidict.runtime.memory import cgroup_limits, memory_limit
from tests.support.concurrency import run_script

V1 = "cgroup cgroup rw,memory"
V2 = "cgroup2 cgroup2 rw"
V1_FILE = "memory.limit_in_bytes"


@pytest.mark.parametrize(
    ("groups", "root", "kind", "files", "expected"),
    [
        ("0::/", "/", V2, {"memory.max": "500"}, [500]),
        ("0::/a/b", "/", V2, {"a/b/memory.max": "max", "a/memory.max": "500", "c/memory.max": "1"}, [500]),
        ("0::/a", "/", V2, {"a/memory.max": "500", "a/memory.high": "400"}, [500, 400]),
        ("0::/../elsewhere", "/../elsewhere", V2, {"memory.max": "500"}, [500]),
        ("3:cpu:/x\n2:memory:/a/b\n0::/", "/", V1, {f"a/b/{V1_FILE}": "9", V1_FILE: "7"}, [9, 7]),
        ("2:memory:/docker/id", "/docker/id", V1, {V1_FILE: "500"}, [500]),
        ("2:memory:/", "/docker/id", V1, {V1_FILE: "500"}, [500]),
        ("2:memory:/a/b", "/a/b", V1, {"memory.stat": "rss 1\nhierarchical_memory_limit 7\ntotal_rss 2"}, [7]),
        ("2:memory:/a/b", "/a/b", V1, {"memory.stat": "rss 1"}, []),
        ("0::/a", "/", "tmpfs tmpfs rw", {"a/memory.max": "500"}, []),
    ],
)  # fmt: skip
def test_control_groups(
    tmp_path: Path, groups: str, root: str, kind: str, files: dict[str, str], expected: list[int]
) -> None:
    """The limits of the process's own group and of its parents count, on a host and in a container."""
    top = tmp_path / "the groups"
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text + "\n")
    mounted = top.as_posix().replace(" ", "\\040")
    (tmp_path / "cgroup").write_text(groups + "\n")
    (tmp_path / "mountinfo").write_text(f"nonsense\n30 22 0:26 {root} {mounted} rw shared:4 - {kind}\n")
    assert [*cgroup_limits(tmp_path)] == expected


def test_without_control_groups(tmp_path: Path) -> None:
    """Without control groups, `memory_limit` still returns a plausible limit: the machine's memory."""
    assert [*cgroup_limits(tmp_path)] == []
    assert 2**27 < (memory_limit() or 0) < 2**50


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="other systems refuse or ignore these limits")
@pytest.mark.parametrize(("kind", "expected"), [("RLIMIT_DATA", 400), ("RLIMIT_AS", 200)])
def test_resource_limits(kind: str, expected: int) -> None:
    """With a resource limit of 400 MiB, `memory_limit` is all of it for `RLIMIT_DATA`, but only half for `RLIMIT_AS`,
    because only part of the address space can hold data.
    """
    program = (
        "import resource; from replidict.runtime.memory import memory_limit; "
        f"resource.setrlimit(resource.{kind}, (400 << 20, 400 << 20)); print(memory_limit() >> 20)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=100) == f"{expected}\n"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_memory_that_is_used_is_not_left() -> None:
    """`memory_left` falls by 100 MiB when the process allocates that much."""
    script = (
        "import resource; from replidict.runtime.memory import memory_left; "
        "resource.setrlimit(resource.RLIMIT_DATA, (400 << 20, 400 << 20)); "
        "before = memory_left(); used = bytes(100 << 20); print(before >> 20, memory_left() >> 20)"
    )
    before, after = map(int, run_script(script).stdout.split())
    assert 200 < before < 400 and 99 <= before - after <= 102


def test_outside_linux_no_c_library_is_asked_to_release_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """On Windows, `release_freed_memory` doesn't call `ctypes.CDLL`, which would raise `TypeError` there."""
    monkeypatch.setattr(memory, "sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(ctypes, "CDLL", Mock(side_effect=TypeError))
    memory.release_freed_memory()
    ctypes.CDLL.assert_not_called()
