"""No stored value stops a command that lists things."""

import json
import math
import pickle
from types import SimpleNamespace

import pytest

from replidict import ReplicatedDict
from tests.support.clusters import cluster
from tests.support.command import run, stdout_of

pytestmark = pytest.mark.slow

PICKLE = SimpleNamespace(encode=pickle.dumps, decode=pickle.loads)


def test_keys_skips_what_json_cannot_represent(tmp_path):
    """`keys --json` warns of each such key or value, and lists the others."""
    with cluster(tmp_path, 1, timeout=30) as (node,):
        node.update({"a": {1: 2}, "b": 1, math.inf: 2})
        assert json.loads(stdout_of(node, "keys", "--json")) == {"keys": ["a", "b"]}
        listed = run(node, "keys", "--values", "--json")
    assert json.loads(listed.stdout) == {"entries": [{"key": "b", "value": 1}]}
    assert listed.stderr.count("skipped the key") == 2


def test_a_node_with_a_codec_lists_past_a_value_that_it_cannot_convert(tmp_path):
    """`keys` and `jobs` go on, but an export fails, because it must be complete."""
    with cluster(tmp_path, 1, codec=PICKLE, timeout=30) as (node,):
        node.queue("q/").put(range(3))
        node.queue("q/").put("plain")
        listed = run(node, "keys", "--values")
        assert listed.stdout.endswith("plain\n") and "custom codec" in listed.stderr
        odd, plain = json.loads(stdout_of(node, "jobs", "q/", "--json"))["jobs"]
        assert "custom codec" in odd["unshown"] and plain["value"] == "plain"
        assert run(node, "export").exit_code == 1


def test_history_lists_the_versions_that_it_cannot_show(tmp_path):
    """A bad value may be the very reason to look for the revision before it."""
    with cluster(tmp_path, 1, timeout=30) as (node,):
        address = node.status().address
        node["k"] = math.nan
        with ReplicatedDict.connect(address, codec=PICKLE, timeout=30) as program:
            program["k"] = range(3)
        node["k"] = "plain"
    command = ("history", tmp_path / "n0", "k")
    assert "can't be decoded here" in stdout_of(address, *command)
    versions = map(json.loads, stdout_of(address, *command, "--json").splitlines())
    assert [(each["value"], "unshown" in each) for each in versions] == [(None, True), (None, True), ("plain", False)]
