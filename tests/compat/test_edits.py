"""Edits take turns with those of 1.1.0, which take only one lock for a long key."""

import subprocess
import sys

import pytest

from replidict import LockTimeout, ReplicatedDict
from tests.compat.old_release import sources
from tests.support.clusters import free_addresses, wait_until

OLD_PROGRAM = """
import sys, replidict
assert replidict.__version__ == "1.1.0"
replidict.api.edit.LOCK_TTL = 60.0
with replidict.ReplicatedDict.connect(sys.argv[1], timeout=60) as d:
    key = eval(input())
    with d.edit(key) as items:
        print("editing", flush=True)
        sys.stdin.read()
        items.append("old")
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("key", ["long/" * 20, tuple(range(9))], ids=["str", "tuple"])
def test_old_and_new_edits_of_a_long_key_take_turns(tmp_path, monkeypatch, key):
    """Each release waits for the other's edit."""
    monkeypatch.setattr("replidict.api.edit.LOCK_TTL", 60.0)
    [address] = free_addresses(1)
    command = [sys.executable, "-c", OLD_PROGRAM, address]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        ReplicatedDict(tmp_path, address=address, timeout=60) as d,
        subprocess.Popen(command, cwd=sources("1.1.0"), **pipes) as old,
    ):
        with d.edit(key, []) as items:
            print(repr(key), file=old.stdin, flush=True)
            wait_until(lambda: any(each.waiters for each in d.locks()), "the old edit waits")
            items.append("new")
        assert old.stdout.readline() == "editing\n"
        with pytest.raises(LockTimeout, match="held by"), d.edit(key, timeout=1):
            pytest.fail("the block has run")
        old.stdin.close()
        with d.edit(key) as items:
            assert items == ["new", "old"]
