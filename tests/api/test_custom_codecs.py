"""A value that was written with another codec is an error, never another value. A codec reads its own values."""

import json
import os
import pickle
import threading
import zlib
from decimal import Decimal

import msgspec
import pytest

from replidict import DecodingError, EncodingError, Options, ReplicatedDict
from replidict.fsm import commands as cmd
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.fsm.values.custom_codec import LABEL_LEVEL, labelled
from replidict.node.relays import codec_relay
from tests.support import state_machine
from tests.support.clusters import QUICK, free_addresses, open_member, wait_until
from tests.support.command import out, run
from tests.support.http import client_of
from tests.support.share import is_free, kill_node, opened, served


class Codec:
    def __init__(self, encode, decode):
        self.encode = encode
        self.decode = decode


def only_lists(value):
    if not isinstance(value, list):
        raise TypeError("not a list")
    return value


JSON = Codec(lambda value: json.dumps(value).encode(), json.loads)
FORMATS = {
    "built-in": DEFAULT_CODEC,
    "json": JSON,
    "msgpack": Codec(msgspec.msgpack.encode, msgspec.msgpack.decode),
    "pickle": Codec(pickle.dumps, pickle.loads),
    "zlib": Codec(lambda value: zlib.compress(JSON.encode(value)), lambda data: json.loads(zlib.decompress(data))),
    "text": Codec(str.encode, bytes.decode),
    "bytes": Codec(lambda value: value, lambda data: data),
}


def in_new_dict(codec):
    return labelled(codec, lambda: True)


@pytest.mark.parametrize("writer", FORMATS)
def test_no_codec_misreads_another(writer):
    """Each codec reads its own values. Any other codec returns the same value, or raises."""
    stored = 0
    for value in [*range(-40, 130), "", "7", "50", b"7", b"\x07", None, [1], {"a": 1}]:
        try:
            data = in_new_dict(FORMATS[writer]).encode(value)
        except TypeError:
            continue
        stored += 1
        for reader, codec in FORMATS.items():
            try:
                assert in_new_dict(codec).decode(data) == value, reader
            except (EncodingError, msgspec.DecodeError):
                assert reader != writer
    assert stored


@pytest.mark.parametrize("value", [(1, 2), Decimal("9.90"), {1}, [{"a": (1,)}]])
def test_another_messagepack_codec_does_not_misread_built_in_types(value):
    """Both codecs encode the sample alike, but only the built-in one knows these types."""
    with pytest.raises(EncodingError, match="written with the built-in codec"):
        in_new_dict(FORMATS["msgpack"]).decode(DEFAULT_CODEC.encode(value))


def test_a_codec_may_change_the_type_of_its_own_values():
    """Its bytes are those of the built-in codec, so the value has no label."""
    codec = in_new_dict(Codec(msgspec.msgpack.encode, msgspec.msgpack.Decoder(int | tuple).decode))
    assert codec.decode(codec.encode([1, 2])) == (1, 2)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(JSON, Codec(msgspec.json.encode, msgspec.json.decode), id="another library"),
        pytest.param(FORMATS["pickle"], Codec(lambda v: pickle.dumps(v, 0), FORMATS["pickle"].decode), id="protocol"),
        pytest.param(
            JSON, Codec(lambda v: JSON.encode(only_lists(v)), lambda data: only_lists(json.loads(data))), id="stricter"
        ),
        pytest.param(*[Codec(lambda v: os.urandom(8) + JSON.encode(v), lambda d: json.loads(d[8:]))] * 2, id="nonce"),
        pytest.param(
            DEFAULT_CODEC,
            Codec(
                lambda value: b"\xc1" + JSON.encode(value),
                lambda data: json.loads(data[1:]) if data[0] == 0xC1 else DEFAULT_CODEC.decode(data),
            ),
            id="falls back to the built-in codec",
        ),
        pytest.param(Codec(DEFAULT_CODEC.encode, DEFAULT_CODEC.decode), DEFAULT_CODEC, id="wraps the built-in codec"),
    ],
)
def test_a_codec_may_change_if_it_still_reads_the_format(before, after):
    """What counts is the format, not the class."""
    assert in_new_dict(after).decode(in_new_dict(before).encode([1, "a"])) == [1, "a"]


def test_only_an_unused_dict_becomes_fully_labelled():
    """A session that is older than the level may still deliver a value without a label. Snapshots keep the fact."""
    for machine, expected in ((StateMachine(DEFAULT_CODEC), True), (state_machine.opened(), False)):
        state_machine.apply_next(machine, cmd.encode(cmd.RaiseLevel(LABEL_LEVEL)))
        machine.take_changes()
        assert machine.is_fully_labelled() is state_machine.reloaded(machine).is_fully_labelled() is expected


def test_reopening_with_another_codec(tmp_path, open_dict):
    """The error names the key and the cause, and the value stays. The right codec still reads it, also from a
    backup."""
    with open_dict() as d:
        d["built-in"] = 50
    with open_dict(codec=JSON) as d:
        d["json"] = 7
        with pytest.raises(DecodingError, match=r"'built-in'.*written with the built-in codec"):
            d["built-in"]
    with open_dict() as d:
        for read in (d.get, d.pop, d.setdefault, d.versioned, lambda key: d.popitem(), lambda key: d.scan(key)):
            with pytest.raises(DecodingError, match=r"'json'.*custom codec") as caught:
                read("json")
            assert caught.value.data == b"7"
        for write in (d.increment, lambda key: d.compare_and_set(key, 55, 0)):
            with pytest.raises(DecodingError, match=r"'json'.*custom codec"):
                write("json")
        assert d["built-in"] == 50
        d.backup(tmp_path / "backup")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "restored")
    with ReplicatedDict(tmp_path / "restored", options=QUICK, codec=JSON) as d:
        assert d["json"] == 7
        with pytest.raises(DecodingError):
            d["built-in"]


def test_the_label_does_not_count_towards_the_limit(open_dict):
    """A value that had the maximum size before there were labels still fits."""
    with open_dict(codec=FORMATS["bytes"], options=Options(max_value_bytes=100)) as d:
        d["k"] = bytes(100)
        with pytest.raises(EncodingError, match="a value of 101 bytes"):
            d["k"] = bytes(101)


def test_members_with_different_codecs(tmp_path):
    """In a new cluster, even the first write is protected. A member's codec has no say in another's comparison."""
    addresses = free_addresses(2)
    with open_member(tmp_path, addresses, 0) as plain, open_member(tmp_path, addresses, 1, codec=JSON) as custom:
        plain.set("n", 50, timeout=60)
        assert plain.compare_and_set("n", 50.0, 51, timeout=60)
        with pytest.raises(DecodingError):
            custom.get("n", linearizable=True, timeout=60)


def test_a_node_without_the_codec_serves_errors(tmp_path):
    """If `replidict serve` runs the node for programs with a codec, the command, exports and HTTP report an error. The
    programs, in turn, don't misread what the command writes."""
    (address,) = free_addresses(1)
    with served(tmp_path, address=address) as node, ReplicatedDict.attach(tmp_path, codec=JSON) as d:
        d["n"] = 7
        for arguments in (["get", "n"], ["export"]):
            done = run(address, *arguments)
            assert done.exit_code and "custom codec" in done.stderr and not done.stdout.count("55")
        with client_of(node) as client:
            answer = client.get("/kv/n")
            assert answer.is_error and "custom codec" in answer.text
        out(address, "set", "text", "")
        with pytest.raises(DecodingError, match="built-in codec"):
            d.get("text", linearizable=True)


@pytest.mark.slow
def test_the_command_uses_the_codec_of_a_shared_dict(tmp_path):
    """The node process has its programs convert values: also a program that never uses its dict, and also after the
    node process was restarted."""
    (address,) = free_addresses(1)
    threads = set(threading.enumerate())
    with opened(tmp_path, address=address, codec=JSON, timeout=60.0) as d:
        out(address, "set", "colour", "blue")
        opened(tmp_path, codec=JSON).close()  # leaves a dead connection behind
        assert out(address, "increment", "n") == "1\n"
        assert out(address, "increment", "n") == "2\n"
        assert d.get("colour", linearizable=True) == "blue"
        kill_node(tmp_path)
        d["n"] = 7
        assert out(address, "get", "n") == "7\n"
        with opened(tmp_path) as without:
            without["built-in"] = 50
        assert "written with the built-in codec" in run(address, "get", "built-in").stderr
    assert is_free(tmp_path)
    wait_until(lambda: set(threading.enumerate()) <= threads, "the codec's thread has exited")


def test_a_relay_without_programs_gives_up(monkeypatch):
    """If no program offers its codec, a client gets an error instead of waiting for ever."""
    monkeypatch.setattr(codec_relay, "CONVERT_TIMEOUT", 0.01)
    with pytest.raises(EncodingError, match="none has answered"):
        codec_relay.RelayedCodec().decode(b"7")
