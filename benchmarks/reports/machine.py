"""Describes the machine and the software that the figures of a run come from."""

import os
import platform
import sqlite3
import sysconfig
import textwrap
from datetime import UTC, datetime
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import replidict
from benchmarks.systems import etcd, hashicorp


def processor() -> str:
    try:
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    except OSError:
        pass
    return platform.processor() or platform.machine()


def memory_gib() -> float | None:
    try:
        return round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 1024**3, 1)
    except OSError, ValueError, AttributeError:  # Windows has no `sysconf`
        return None


def file_system(path: Path) -> str:
    """Return the type of the file system that contains `path`, or "unknown" on systems other than Linux."""
    best = ""
    kind = "unknown"
    try:
        for line in Path("/proc/mounts").read_text().splitlines():
            _, mount, found, *_ = line.split()
            if len(mount) >= len(best) and path.resolve().is_relative_to(mount):
                best = mount
                kind = found
    except OSError:
        pass
    return kind


def package(name: str) -> str | None:
    try:
        return version(name)
    except PackageNotFoundError:
        return None


def optimizations() -> list[str]:
    """Return which optimizations this interpreter was built with. They can save up to a fifth of the time."""
    options = str(sysconfig.get_config_var("CONFIG_ARGS"))
    return [each for each in ("--enable-optimizations", "--with-lto") if each in options]


def describe(directory: Path, peers: tuple[str, ...]) -> dict[str, object]:
    """Return what a reader of the figures needs to know about the machine and the software."""
    versions: dict[str, str | None] = {
        "python": " ".join([platform.python_version(), *optimizations()]),
        "sqlite": sqlite3.sqlite_version,
        "replidict": replidict.__version__,  # the metadata of an editable installation can be out of date
        "pysyncobj": package("pysyncobj"),
        "msgspec": package("msgspec"),
    }
    if "etcd" in peers:
        versions |= {"etcd": etcd.version(), "grpcio": package("grpcio")}
    if "hashicorp/raft" in peers:
        versions["hashicorp/raft"] = hashicorp.version()
    if "diskcache" in peers:
        versions["diskcache"] = package("diskcache")
    return {
        "date": datetime.now(UTC).isoformat(timespec="seconds"),
        "system": f"{platform.system()} {platform.release().partition('-')[0]}",
        "processor": processor(),
        "cpus": os.cpu_count(),
        "memory GiB": memory_gib(),
        "file system": file_system(directory),
        "versions": {name: each for name, each in versions.items() if each is not None},
    }


def heading(about: dict[str, Any], directory: Path) -> str:
    """Format what `describe` has found, for the start of a run."""
    versions = ", ".join(f"{program} {number}" for program, number in about["versions"].items())
    kind = about["file system"]
    lines = [
        f"Machine:  {about['processor']}, {about['cpus']} CPUs, {about['system']}",
        f"Software: {versions}",
        f"Files:    {directory}" + ("" if kind == "unknown" else f" ({kind})"),
        *about["left out"],
    ]
    if kind == "tmpfs":
        lines.append("The files are in memory, where syncing costs nothing. Choose a disk with --directory.")
    return "\n".join(textwrap.fill(line, 80, subsequent_indent=" " * 10) for line in lines)
