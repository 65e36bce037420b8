"""No stored value stops a command that lists things."""

import json
import math
import pickle
from types import SimpleNamespace

import pytest

from replidict import ReplicatedDict
from replidict.node.relays import codec_relay
from tests.support.clusters import cluster
from tests.support.command import run, stdout_of

pytestmark = pytest.mark.slow

PICKLE = SimpleNamespace(encode=pickle.dumps, decode=pickle.loads)


def test_keys_marks_a_value_that_json_cannot_represent(tmp_path):
    """A script doesn't get a shorter list. Such a key is an error, because null would stand for the key None."""
    with cluster(tmp_path, 1, timeout=30) as (node,):
        node.update({"a": math.nan, "b": 1})
        odd, plain = json.loads(stdout_of(node, "keys", "--values", "--json"))["entries"]
        assert "JSON can't represent nan" in odd.pop("unshown")
        assert [odd, plain] == [{"key": "a", "value": None}, {"key": "b", "value": 1}]
        node[math.inf] = 2
        assert run(node, "keys", "--json").exit_code == 1


def test_a_node_with_a_codec_lists_past_a_value_that_it_cannot_convert(tmp_path):
    """`keys` and `jobs` go on, but an export fails, because it must be complete. `keys` skips the key, so it ends with
    status 1."""
    with cluster(tmp_path, 1, codec=PICKLE, timeout=30) as (node,):
        node.queue("q/").put(range(3))
        node.queue("q/").put("plain")
        listed = run(node, "keys", "--values")
        assert listed.stdout.endswith("plain\n") and "custom codec" in listed.stderr
        assert listed.exit_code == run(node, "keys", "--values", "--json").exit_code == 1
        odd, plain = json.loads(stdout_of(node, "jobs", "q/", "--json"))["jobs"]
        assert "custom codec" in odd["unshown"] and plain["value"] == "plain"
        assert run(node, "export").exit_code == 1


def test_a_listing_fails_if_no_program_offers_its_codec(tmp_path, monkeypatch):
    """The values are not at fault, so they must not be skipped, each after a timeout of its own."""
    monkeypatch.setattr(codec_relay, "CONVERT_TIMEOUT", 0.01)
    codec = SimpleNamespace(encode=pickle.dumps, decode=pickle.loads)
    with cluster(tmp_path, 1, codec=codec, timeout=30) as (node,):
        node.queue("q/").put("plain")
        codec.decode = codec_relay.RelayedCodec().decode
        for listed in (run(node, "keys", "--values", "--json"), run(node, "jobs", "q/")):
            assert listed.exit_code == 1 and "none has answered" in listed.stderr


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
