"""`usage` and `replidict clients` beside a member and a program of the previous release."""

import json
import os
import subprocess
import sys

import pytest

from replidict import ReplicatedDict, ReplidictError
from replidict.version import OLDEST
from tests.compat import old_release
from tests.support.clusters import free_addresses, wait_until
from tests.support.command import stdout_of
from tests.support.internals import runner_of

pytestmark = pytest.mark.slow

OLD = """
import sys
from replidict import ReplicatedDict
path, old, new = sys.argv[1:]
with ReplicatedDict(path, address=old, peers=[new]), ReplicatedDict.connect(new, timeout=100) as d:
    d["old/key"] = 1
    sys.stdin.read()
"""


@pytest.mark.exhaustive
def test_the_previous_release_is_named(tmp_path):
    """`clients` lists a program of an earlier release, and reports that release's member as missing. Calls that the old
    member can't answer say to upgrade it, and leave the connection usable."""
    old, new = free_addresses(2)
    sources = old_release.sources(OLDEST.version)
    how = {"cwd": sources, "env": os.environ | {"PYTHONPATH": str(sources)}, "stdin": subprocess.PIPE}
    with (
        ReplicatedDict(tmp_path / "new", address=new, peers=[old]) as node,
        subprocess.Popen([sys.executable, "-c", OLD, tmp_path / "old", old, new], **how),
    ):
        wait_until(lambda: "old/key" in node, "the old program has written")
        for asked in (old, new):
            found = json.loads(stdout_of(asked, "clients", "--json"))
            assert [(each["release"], each["writes"]) for each in found["clients"]] == [(OLDEST.version, 1)]
            [missing] = found["missing"]
            assert missing["node"] == old and f"runs replidict {OLDEST.version}" in missing["error"]
        [row] = json.loads(stdout_of(new, "usage", "--json"))["usage"]
        assert row["used_bytes"] == node.status().dict_bytes
        with ReplicatedDict.connect(old, copy=False, timeout=60) as d:
            for call in (d.usage, runner_of(d).cluster.programs):
                with pytest.raises(ReplidictError, match=f"{old} runs replidict {OLDEST.version}.*upgrade it"):
                    call()
            assert d.get("old/key", linearizable=True) == 1
