"""Finds out how much memory this process may use, and how much of that is left."""

import os
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path, PurePosixPath

from replidict.signals import ignoring

UNUSED_ADDRESSES = 512 * 1024 * 1024
"""The part of a limit on the address space that is assumed to hold no data, in bytes, but at most half of it. The C
library reserves 64 MiB for each thread."""

LIMIT_KEPT = 60.0
"""How long `memory_left` relies on the limit of the control group, in seconds. A container can be resized."""

_LIMIT_FILES = {"cgroup2": ("memory.max", "memory.high"), "cgroup": ("memory.limit_in_bytes", "memory.stat")}


def memory_limit() -> int | None:
    """Return the smallest of the machine's memory and the limits on this process, in bytes, or None if none of them is
    known. Swap doesn't count."""
    return min((limit for limit in _limits() if limit > 0), default=None)


def memory_left() -> int | None:
    """Return how many more bytes this process may use before it reaches one of its limits, or None if that is unknown,
    as it is outside Linux. What other processes use doesn't count."""
    left = None
    if sys.platform == "linux":
        with ignoring(OSError):  # for instance because no descriptor is left
            pages = Path("/proc/self/statm").read_bytes().split()
            _, resident, file_backed, _, _, data, _ = (int(each) * resource.getpagesize() for each in pages)
            # `_resident_limit` is cached by its argument, which changes every `LIMIT_KEPT` seconds. The limit of the
            # address space is compared with the data, too, because the C library fills the rest with reservations.
            limits_and_usage = [
                (_resident_limit(int(time.monotonic() / LIMIT_KEPT)), resident - file_backed),
                (resource.getrlimit(resource.RLIMIT_DATA)[0], data),
                (resource.getrlimit(resource.RLIMIT_AS)[0], data),
            ]
            left = min((limit - size for limit, size in limits_and_usage if limit > 0), default=None)
    return left


def release_freed_memory() -> None:
    """Make the C library return its free pages to the system. By itself, glibc keeps free pages that lie between used
    ones."""
    if sys.platform == "linux":
        with suppress(ImportError, OSError, AttributeError, MemoryError):  # only glibc has this function
            import ctypes

            ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


def cgroup_limits(process: Path = Path("/proc/self")) -> Iterator[int]:
    """Yield the memory limits of a process's control group and of its parents, for versions 1 and 2."""
    try:
        group_lines = os.fsdecode((process / "cgroup").read_bytes()).splitlines()
        mount_lines = os.fsdecode((process / "mountinfo").read_bytes()).splitlines()
    except OSError:
        return
    for file in _limit_files(_memory_groups(group_lines), mount_lines):
        with ignoring(OSError, ValueError):  # the file is absent, or says "max"
            # In version 1, this line of memory.stat also covers the parents that a container can't see.
            text = file.read_text().rpartition("hierarchical_memory_limit")[2]
            yield int(text.partition("\n")[0])


def _memory_groups(lines: list[str]) -> dict[str, PurePosixPath]:
    """Return the process's control group for each type of file system. A line is `id:controllers:path`."""
    groups = {}
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers:  # version 2 names none
            groups["cgroup2"] = PurePosixPath(path)
        elif "memory" in controllers.split(","):
            groups["cgroup"] = PurePosixPath(path)
    return groups


def _limit_files(groups: dict[str, PurePosixPath], mount_lines: list[str]) -> Iterator[Path]:
    """Yield the files with the limits of these groups and their parents, wherever their hierarchies are mounted."""
    for line in mount_lines:
        # A line is `id parent device root mount_point ... - type ...`.
        mount_fields, _, system_fields = (part.split() for part in line.partition(" - "))
        kind = system_fields[0] if system_fields else ""
        if kind not in groups or len(mount_fields) < 5:
            continue
        root = mount_fields[3]
        mount_point = Path(mount_fields[4].replace("\\040", " "))  # the kernel escapes spaces
        # A container may see only its own group, mounted under a path that is not the one in `groups`.
        own_group = groups[kind].relative_to(root) if groups[kind].is_relative_to(root) else PurePosixPath()
        for group in (own_group, *own_group.parents):
            for name in _LIMIT_FILES[kind]:
                yield mount_point / group / name


if sys.platform == "win32":

    def _limits() -> Iterator[int]:
        """Yield the memory limits on Windows, in bytes: the machine's, and those of this process's job object."""
        import ctypes

        kernel = ctypes.WinDLL("kernel32")
        status = (ctypes.c_uint64 * 8)(64)  # MEMORYSTATUSEX, which begins with its own size
        if kernel.GlobalMemoryStatusEx(status):
            yield from (status[1], status[5])  # the physical memory and the address space

        class JobLimits(ctypes.Structure):  # JOBOBJECT_EXTENDED_LIMIT_INFORMATION
            _fields_ = (
                ("times", ctypes.c_int64 * 2),
                ("flags", ctypes.c_uint32),
                ("others", ctypes.c_size_t * 4),
                ("classes", ctypes.c_uint32 * 2),
                ("io", ctypes.c_uint64 * 6),
                ("process_limit", ctypes.c_size_t),
                ("job_limit", ctypes.c_size_t),
                ("peaks", ctypes.c_size_t * 2),
            )

        job = JobLimits()
        extended_limits = 9  # JobObjectExtendedLimitInformation
        if kernel.QueryInformationJobObject(None, extended_limits, ctypes.byref(job), ctypes.sizeof(job), None):
            # A limit applies only if its flag is set: JOB_OBJECT_LIMIT_PROCESS_MEMORY, or JOB_OBJECT_LIMIT_JOB_MEMORY.
            yield from (
                limit for flag, limit in ((0x100, job.process_limit), (0x200, job.job_limit)) if job.flags & flag
            )

else:
    import resource

    def _resident_limits() -> Iterator[int]:
        with ignoring(OSError, ValueError):
            yield os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        yield from cgroup_limits()
        if sys.maxsize < 2**32:
            yield sys.maxsize  # a process of 32 bits has addresses for 2 to 4 GiB

    @lru_cache(1)
    def _resident_limit(period: int) -> int:
        """Return the smallest limit on resident memory, or 0. It is read once in each period."""
        return min(_resident_limits(), default=0)

    def _limits() -> Iterator[int]:
        yield from _resident_limits()
        data, addresses = (resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_DATA, resource.RLIMIT_AS))
        if data != resource.RLIM_INFINITY:
            yield data
        if addresses != resource.RLIM_INFINITY:
            yield max(addresses - UNUSED_ADDRESSES, addresses // 2)
