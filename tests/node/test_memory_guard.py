"""A node whose process is short of memory shrinks its caches, and then refuses the values of its own callers."""

import platform
import subprocess
import sys

import pytest

from replidict import DictFull
from replidict.node import memory_guard
from replidict.node.memory_guard import SMALL_HISTORY, SMALL_LOG, MemoryGuard
from replidict.options import MiB
from tests.support.clusters import QUICK, cluster, node_of, opener_for, wait_until
from tests.support.internals import copy_of


def test_the_stages(caplog):
    """As memory runs low, the guard first shrinks caches and then refuses values. Deleting keys ends the refusal even
    if the process doesn't shrink, but only until it grows again."""
    guard = MemoryGuard("this node", 320 * MiB, lambda: left * MiB)

    # Each stage has the MiB of memory left, the dict's size in MiB, and the expected `is_short` and refusal.
    stages = [
        (200, 50, False, False), (70, 90, True, False), (90, 90, True, False), (39, 100, True, True),
        (41, 99, True, True), (39, 50, True, False), (36, 90, True, False), (30, 100, True, True),
        (5, 10, True, True), (50, 10, True, False), (200, 10, False, False),
    ]  # fmt: skip
    for minute, (left, size, is_short, refuses) in enumerate(stages):
        guard.step(60 * minute, size * MiB)
        assert (guard.is_short, guard.refusal is not None) == (is_short, refuses), (left, size)
    assert (caplog.text.count("shrinks its caches"), caplog.text.count("values are refused")) == (1, 2)


def test_shrinking_before_the_shortage_counts():
    """If the dict was cleared before memory got short, the guard refuses nothing while it grows again, because new
    values fit into the memory of the old ones."""
    guard = MemoryGuard("this node", 320 * MiB, lambda: left * MiB)

    # Each step has the MiB of memory left, and the dict's size in MiB.
    for minute, (left, size) in enumerate([(46, 100), (46, 0), (39, 15), (36, 90)]):
        guard.step(60 * minute, size * MiB)
        assert guard.refusal is None, (left, size)


FRAGMENTS = """
from replidict.node.memory_guard import MemoryGuard
from replidict.runtime import memory

memory.cgroup_limits = lambda: [2**27]
values = []
while memory.memory_left() > 2**22:
    values.append(b"x" * 50_000)
del values[::2]
guard = MemoryGuard("this node", 2**27, memory.memory_left)
guard.step(0, 0)
assert guard.refusal is None, guard.refusal
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or platform.libc_ver()[0] != "glibc", reason="needs malloc_trim")
def test_freed_memory_is_released_before_anything_is_refused():
    """The guard returns freed heap memory to the system before it refuses values. Holes in the heap count towards a
    container's limit."""
    subprocess.run([sys.executable, "-c", FRAGMENTS], check=True, timeout=120)


@pytest.mark.slow
def test_only_the_callers_of_that_node_are_refused(tmp_path, monkeypatch):
    """A node that is short of memory shrinks its caches, and refuses values from its own callers and connected
    programs. They can still delete and lock. Other members and the cluster's size limit are not affected."""
    monkeypatch.setattr(memory_guard, "PAUSES", (0, 0))
    with (
        cluster(tmp_path, 2, options=QUICK, timeout=60) as (short, other),
        opener_for(short, tmp_path, "connected-none", options=QUICK, timeout=60)() as program,
    ):
        wait_until(lambda: other.status().max_dict_bytes is not None, "there is a limit")
        node = node_of(short)
        limit = other.status().max_dict_bytes
        short["lasting"] = bytes(100_000)  # or deleting one key would count as shrinking, which ends the refusal
        with monkeypatch.context() as patched:
            patched.setattr(node._limit_keeper._guard, "_measure", lambda: MiB)
            wait_until(lambda: copy_of(program).proposals.out_of_memory, "the program knows")
            assert (node.history.most_bytes, node.engine.log.most_memory) == (SMALL_HISTORY, SMALL_LOG)
            assert node.store.table.most_bytes == SMALL_LOG
            for d in short, program:
                with pytest.raises(DictFull, match=f"{short.status().address} has only 1 of .* MiB of memory left"):
                    d["key"] = 1
                other["key"] = 2
                with d.lock("lock"):
                    del d["key"]
            assert other.status().max_dict_bytes == limit

            # With a little more memory, only large values are refused.
            patched.setattr(node._limit_keeper._guard, "_measure", lambda: node._limit_keeper._guard._margin // 2)
            wait_until(lambda: copy_of(program).proposals.largest_write, "there is memory for small values")
            for d in short, program:
                d["session"] = bytes(1000)
                with pytest.raises(DictFull):
                    d["page"] = bytes(20_000)

        # With the real measurement back, everything is accepted again.
        wait_until(lambda: not copy_of(program).proposals.out_of_memory, "there is memory again")
        program["key"] = 3
        short["key"] = 3
        assert node.history.most_bytes > SMALL_HISTORY
