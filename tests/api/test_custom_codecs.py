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
from tests.support.command import run, stdout_of
from tests.support.http import client_of
from tests.support.share import kill_node, left_nothing_behind, open_attachable, open_shared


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


def with_labels(codec):
    """Wrap a codec as a new dict does, which labels the values with the format that they were written in."""
    return labelled(codec, lambda: True)


@pytest.mark.parametrize("writer", FORMATS)
def test_no_codec_misreads_another(writer):
    """Each codec reads its own values. Any other codec returns the same value, or raises."""
    stored = 0
    for value in [*range(-40, 130), "", "7", "50", b"7", b"\x07", None, [1], {"a": 1}]:
        try:
            data = with_labels(FORMATS[writer]).encode(value)
        except TypeError:
            continue
        stored += 1
        for reader, codec in FORMATS.items():
            try:
                assert with_labels(codec).decode(data) == value, reader
            except EncodingError, msgspec.DecodeError:
                assert reader != writer
    assert stored


@pytest.mark.parametrize("value", [(1, 2), Decimal("9.90"), {1}, [{"a": (1,)}]])
def test_another_messagepack_codec_does_not_misread_built_in_types(value):
    """A plain MessagePack codec raises an error for a value whose type only the built-in codec knows, although both
    codecs encode simple values alike."""
    with pytest.raises(EncodingError, match="written with the built-in codec"):
        with_labels(FORMATS["msgpack"]).decode(DEFAULT_CODEC.encode(value))


def test_a_codec_may_change_the_type_of_its_own_values():
    """A custom codec may decode its own list as a tuple, even though its bytes are those of the built-in codec and
    therefore have no label."""
    codec = with_labels(Codec(msgspec.msgpack.encode, msgspec.msgpack.Decoder(int | tuple).decode))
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
    """A program may replace its codec with any other that reads the same format, and still read the old values."""
    assert with_labels(after).decode(with_labels(before).encode([1, "a"])) == [1, "a"]


def test_only_an_unused_dict_becomes_fully_labelled():
    """Values of a custom codec have a label from feature level `LABEL_LEVEL` on. Raising the level marks a dict as
    fully labelled only if no session is open, because an older session may still deliver a value without a label. The
    mark survives a snapshot."""
    # The first state machine has no session, and the second has one.
    for machine, expected in ((StateMachine(DEFAULT_CODEC), True), (state_machine.new_state_machine(), False)):
        state_machine.apply_next(machine, cmd.encode(cmd.RaiseLevel(LABEL_LEVEL)))
        machine.take_changes()
        assert machine.is_fully_labelled() is state_machine.reloaded(machine).is_fully_labelled() is expected


def test_reopening_with_another_codec(tmp_path, open_dict):
    """If a dict is reopened with another codec, using an old value raises a `DecodingError` that names the key and the
    cause, and leaves the value alone. The right codec still reads the value, also after a backup is restored."""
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
        # The built-in codec would misread the JSON text b"7" as the number 55.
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
    """A value of exactly `max_value_bytes` fits, although the codec's label is stored with it."""
    with open_dict(codec=FORMATS["bytes"], options=Options(max_value_bytes=100)) as d:
        d["k"] = bytes(100)
        with pytest.raises(EncodingError, match="a value of 101 bytes"):
            d["k"] = bytes(101)


@pytest.mark.slow
def test_members_with_different_codecs(tmp_path):
    """In a new cluster whose members use different codecs, one member gets a `DecodingError` even for the other's first
    write. `compare_and_set` works regardless of the other member's codec."""
    addresses = free_addresses(2)
    with open_member(tmp_path, addresses, 0) as plain, open_member(tmp_path, addresses, 1, codec=JSON) as custom:
        plain.set("n", 50, timeout=60)
        assert plain.compare_and_set("n", 50.0, 51, timeout=60)
        with pytest.raises(DecodingError):
            custom.get("n", linearizable=True, timeout=60)


def test_a_node_without_the_codec_serves_errors(tmp_path):
    """If `replidict serve` runs the node without the programs' custom codec, `get`, `export` and HTTP report an error
    for the programs' values. The programs, in turn, don't misread what the command writes."""
    (address,) = free_addresses(1)
    with open_attachable(tmp_path, address=address) as node, ReplicatedDict.attach(tmp_path, codec=JSON) as d:
        d["n"] = 7
        for arguments in (["get", "n"], ["export"]):
            done = run(address, *arguments)
            # The built-in codec would misread the JSON text b"7" as the number 55.
            assert done.exit_code and "custom codec" in done.stderr and not done.stdout.count("55")
        with client_of(node) as client:
            answer = client.get("/kv/n")
            assert answer.is_error and "custom codec" in answer.text
        stdout_of(address, "set", "text", "")
        with pytest.raises(DecodingError, match="built-in codec"):
            d.get("text", linearizable=True)


@pytest.mark.slow
def test_the_command_uses_the_codec_of_a_shared_dict(tmp_path):
    """With `share=True` and a custom codec, the command reads and writes values through the codec of a connected
    program. That works even if the program never uses its dict, and after the node process has been killed."""
    (address,) = free_addresses(1)
    threads = set(threading.enumerate())
    with open_shared(tmp_path, address=address, codec=JSON, timeout=60.0) as d:
        stdout_of(address, "set", "colour", "blue")
        open_shared(tmp_path, codec=JSON).close()  # leaves a dead connection behind
        assert stdout_of(address, "increment", "n") == "1\n"
        assert stdout_of(address, "increment", "n") == "2\n"
        assert d.get("colour", linearizable=True) == "blue"
        kill_node(tmp_path)
        d["n"] = 7
        assert stdout_of(address, "get", "n") == "7\n"
        with open_shared(tmp_path) as without_codec:
            without_codec["built-in"] = 50
        assert "written with the built-in codec" in run(address, "get", "built-in").stderr
    assert left_nothing_behind(tmp_path)
    wait_until(lambda: set(threading.enumerate()) <= threads, "the codec's thread has exited")


def test_a_relay_without_programs_gives_up(monkeypatch):
    """If no program offers its codec, a client gets an error instead of waiting for ever."""
    monkeypatch.setattr(codec_relay, "CONVERT_TIMEOUT", 0.01)
    with pytest.raises(EncodingError, match="none has answered"):
        codec_relay.RelayedCodec().decode(b"7")


def test_an_increment_and_a_job_share_a_transaction(tmp_path):
    """With a codec of its own, the program computes the sum. The job is still put, and only once."""
    with ReplicatedDict(tmp_path, codec=JSON, options=QUICK) as d:
        d["sent"] = 1
        jobs = d.queue("jobs/")
        with d.transaction() as t:
            t.increment("sent")
            jobs.put("mail", t)
        assert d["sent"] == 2 and len(jobs) == 1
        with jobs.get() as job:
            assert job.value == "mail"
