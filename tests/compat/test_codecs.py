"""Programs with a custom codec keep working across the upgrade from 0.3.0, whose values have no labels."""

import json
import subprocess
import sys

import pytest

from replidict import DecodingError, ReplicatedDict
from replidict.version import LEVEL
from tests.compat import old_release
from tests.support.clusters import free_addresses, wait_until

pytestmark = pytest.mark.slow

OLD_MEMBER = """
import json, sys, types, replidict
assert replidict.__version__ == "0.3.0"
codec = types.SimpleNamespace(encode=lambda value: json.dumps(value).encode(), decode=json.loads)
with replidict.ReplicatedDict(sys.argv[1], address=sys.argv[2], peers=sys.argv[2:], codec=codec, timeout=60) as d:
    d["old"] = 7
    print(flush=True)
    input()
    print(json.dumps(d.get("new", linearizable=True)), flush=True)
"""


class Json:
    def encode(self, value):
        return json.dumps(value).encode()

    def decode(self, data):
        return json.loads(data)


def test_a_cluster_with_a_codec_is_upgraded(tmp_path):
    """Old and new members read each other's values. After the upgrade, those values are still read, and new ones are
    protected from a program without the codec."""
    addresses = free_addresses(2)

    def member(number, **arguments):
        path = tmp_path / str(number)
        return ReplicatedDict(path, address=addresses[number], peers=addresses, timeout=60, **arguments)

    command = [sys.executable, "-c", OLD_MEMBER, tmp_path / "0", *addresses]
    sources = old_release.sources("0.3.0")
    with member(1, codec=Json()) as new:
        with subprocess.Popen(command, cwd=sources, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as old:
            assert old.stdout.readline() == b"\n"
            assert new.get("old", linearizable=True) == 7
            new["new"] = [3]
            assert old.communicate(b"\n")[0] == b"[3]\n"
        with member(0, codec=Json()) as upgraded:
            wait_until(lambda: new.status().feature_level == LEVEL, "the level is raised")
            new["labelled"] = 3
            upgraded.barrier()
            assert dict(upgraded) == {"old": 7, "new": [3], "labelled": 3}
        with member(0) as without, pytest.raises(DecodingError, match="custom codec"):
            without.get("labelled", linearizable=True)
