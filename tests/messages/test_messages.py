"""Invalid messages are refused when they are decoded, and those of older releases keep their meaning."""

import importlib
import math
import pkgutil
import re
from typing import Any, get_args

import msgspec
import pytest
from msgspec import inspect

from replidict import HistoryLost, NotCommitted, ReplidictError, messages
from replidict.fsm import commands as cmd
from replidict.messages import client_messages, failures, peer_messages
from replidict.messages.peer_messages import AppendEntries, Entry


@pytest.mark.parametrize(
    "entries",
    [[(8, 3), (10, 3)], [(9, 3)], [(7, 3)], [(8, 3), (9, 2)], [(8, 4)], [(8, 1)]],
    ids=["a gap", "a gap before", "one too early", "terms that fall", "a term to come", "below the one before"],
)
def test_entries_that_do_not_follow_are_refused(entries: list[tuple[int, int]]) -> None:
    """Entries that can't be in any leader's log are refused when the message is decoded, so they reach neither log nor
    disk."""
    # The message is from term 3, and follows entry 7 of term 2. Field 5 has its entries, given here as (index, term).
    fields = msgspec.msgpack.decode(peer_messages.encode(AppendEntries(3, 7, 2, 7, [])))
    fields[5] = [Entry(index, term, cmd.NO_OP) for index, term in entries]
    with pytest.raises(msgspec.ValidationError, match="can't follow"):
        peer_messages.decode(msgspec.msgpack.encode(fields))


def test_entries_that_follow_are_decoded() -> None:
    """Entries that a leader can send are decoded unchanged."""
    message = AppendEntries(3, 7, 2, 7, [Entry(8, 2, cmd.NO_OP), Entry(9, 3, cmd.NO_OP)])
    assert peer_messages.decode(peer_messages.encode(message)) == message


def test_only_writes_and_sessions_may_be_proposed() -> None:
    """Members can only propose writes and sessions, not configurations or commands that this release doesn't know."""
    assert cmd.may_be_proposed(cmd.encode(cmd.Batch(1, 1, 0, [cmd.Put(b"k", b"v")])))
    assert cmd.may_be_proposed(cmd.encode(cmd.OpenSession(b"n")))
    for command in (cmd.Configuration([], []), cmd.Configuration(["x:1"], []), cmd.NoOp()):
        assert not cmd.may_be_proposed(cmd.encode(command))
    later = [3, 1, 1, 0, [[99, b"k"]]]  # a batch with an unknown operation
    # Nothing, a truncated array, that batch, and a batch that is nested very deeply.
    for data in (b"", b"\x93\x02\x03", msgspec.msgpack.encode(later), b"\x95\x03" + b"\x91" * 100_000):
        assert not cmd.may_be_proposed(data)


def invalid_values(kind: inspect.Type) -> list[Any]:
    """Return values that a field of this type must refuse, because they could stop or mislead a node, or use any amount
    of memory."""
    match kind:
        case inspect.IntType():
            return [-1, 2**62, 2**64 - 1]
        case inspect.FloatType():
            return [-1.0, -math.inf, math.nan]
        case inspect.StrType():
            return ["x" * 1001]
        case inspect.ListType() | inspect.VarTupleType():
            whole = [["x:1"] * (peer_messages.MEMBERS_MAX + 1)] if isinstance(kind.item_type, inspect.StrType) else []
            return whole + [[bad] for bad in invalid_values(kind.item_type)]
        case inspect.DictType():
            value = valid_value(kind.value_type)
            most = min(kind.max_length or 0, 2 * peer_messages.MEMBERS_MAX)  # some also list forgotten members
            names = [f"n{number}:1" for number in range(most + 1)]
            return [dict.fromkeys(names, value), *({bad: value} for bad in invalid_values(kind.key_type)),
                    *({"n1:1": bad} for bad in invalid_values(kind.value_type))]  # fmt: skip
        case inspect.TupleType():
            return one_replaced(valid_value(kind), dict(enumerate(kind.item_types)))
        case inspect.UnionType():
            return [bad for each in kind.types for bad in invalid_values(each)]
        case inspect.StructType():
            fields = enumerate(kind.fields, 0 if kind.tag is None else 1)
            # A prefix may be as long as a key, and counts towards the client's limit.
            return one_replaced(valid_value(kind), {at: field.type for at, field in fields if field.name != "prefix"})
    return []


def one_replaced(values: list[Any], kinds: dict[int, inspect.Type]) -> list[list[Any]]:
    """Return copies of `values`, each with one value that must be refused. `kinds` has their types, by position."""
    return [[*values[:at], bad, *values[at + 1 :]] for at, kind in kinds.items() for bad in invalid_values(kind)]


GOOD = {
    inspect.IntType: 7, inspect.FloatType: 0.5, inspect.BoolType: True, inspect.BytesType: b"bytes",
    inspect.StrType: "n1:1", inspect.ListType: [], inspect.DictType: {},
}  # fmt: skip
GOOD_FIELDS = {"voters": ["n1:1"], "offset": 0, "total_bytes": 10}
"""Values for the fields that a message checks together."""


def valid_value(kind: inspect.Type) -> Any:
    """Return a value that a field of this type accepts."""
    match kind:
        case inspect.LiteralType():
            return kind.values[0]
        case inspect.UnionType():
            return valid_value(kind.types[0])
        case inspect.StructType():
            tag = [] if kind.tag is None else [kind.tag]
            return [*tag, *(GOOD_FIELDS.get(field.name, valid_value(field.type)) for field in kind.fields)]
        case inspect.TupleType():
            return [valid_value(each) for each in kind.item_types]
    return GOOD[type(kind)]


KINDS = [*get_args(peer_messages.Message), *get_args(client_messages.Request)]


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_no_field_is_without_bounds(kind: type[msgspec.Struct]) -> None:
    """No field of a message or request accepts an impossible number or time, or a name or list of unlimited length."""
    decode = peer_messages.decode if kind in get_args(peer_messages.Message) else client_messages.decode_request
    struct = inspect.type_info(kind)
    assert isinstance(decode(msgspec.msgpack.encode(valid_value(struct))), kind)
    for fields in invalid_values(struct):
        with pytest.raises(msgspec.ValidationError):
            decode(msgspec.msgpack.encode(fields))
            pytest.fail(f"{fields}")


def test_an_error_arrives_as_it_was_raised() -> None:
    """An error keeps its class, message and numbers. A class that the other side can't know is `ReplidictError`."""
    for error in (NotCommitted("a"), ValueError("b"), FileExistsError("c"), HistoryLost("d", 3, 9)):
        arrived = failures.unpack(*failures.pack(error))
        assert (type(arrived), str(arrived), vars(arrived)) == (type(error), str(error), vars(error))
    assert failures.pack(PermissionError("e")) == ("ReplidictError", "e", [])
    assert type(failures.unpack("OfALaterRelease", "f")) is ReplidictError


def test_a_chunk_lies_within_its_file() -> None:
    """A chunk of a snapshot that extends beyond the end of the file is refused."""
    chunk = peer_messages.SnapshotChunk(1, 2, 1, "id", 10, b"", 8, b"xy")
    assert peer_messages.decode(peer_messages.encode(chunk)) == chunk
    with pytest.raises(ValueError, match="a chunk ends at byte 11 of a file of 10 bytes"):
        peer_messages.SnapshotChunk(1, 2, 1, "id", 10, b"", 9, b"xy")


def test_broken_text_is_an_unknown_command() -> None:
    """A log entry whose text is not valid UTF-8 can't be decoded."""
    broken = cmd.encode(cmd.Configuration(["n1:1"], [])).replace(b"n1", b"\xff\xfe")
    with pytest.raises(ValueError):
        cmd.decode(broken)


WHEN_LEFT_OUT = """
    client_messages.DoneAnswer warning=''
    client_messages.CountAnswer revision=None
    client_messages.FailedAnswer numbers=[]
    client_messages.MembersAnswer delays={}
    client_messages.JoinedAnswer autopilot=None awaits_voters=False
    client_messages.RepairVerdict why='' leader=None voter=False used_bytes=0 members=None
    client_messages.EventsAnswer warning=''
    client_messages.JobDetails state='waiting' priority=0 delay=0.0 attempts=0 unique=None error=None
    client_messages.EncodedEntry ttl=None job=None wall_ms=0
    client_messages.EntriesAnswer done=0.0
    client_messages.DiscoverAnswer members=None notices=[]
    client_messages.IncrementRequest minimum=None maximum=None
    client_messages.JoinRequest voter_count=0 in_place=False
    client_messages.SetWithTtlRequest if_absent=False if_revision=None
    client_messages.SetFencedRequest ttl=None if_absent=False if_revision=None
    client_messages.DiscoverRequest founding=None cluster_id='' address=''
    copy_messages.SecuritySettings other_secrets=[]
    copy_messages.NodeSettings leader_priority=1 discover=None voter_count=3 zone=None other_secrets=[] archive=None
        provisional=False
    copy_messages.Watched wanted=0
    copy_messages.Subscribe prefixes=[] leases=[] requests=[] resume=None
    copy_messages.Attach cluster_id='' node_id='' applied=0 leases=[] in_use=True level=1 term_id=None
        subscribe=None max_feature_level=None program=''
    copy_messages.Report queued_writes=0 needs_leader=False is_in_line=False
    copy_messages.Connect level=1 term_id=None subscribe=None program=''
    copy_messages.Convert fully_labelled=False
    copy_messages.Converted error=''
    copy_messages.Discovered error=''
    copy_messages.Attached settings=None alone=False security=None wants_codec=False wants_discover=False level=5
        has_archive=True
    copy_messages.AttachRefused try_again=False
    copy_messages.NodeStatus disk_full=False expired=0 frees_room=False serves_urgent=True loaded_at=0
        out_of_memory=None largest_write=0 round_trips={} confirmed_at=0 is_new=False is_starting=False
        progressed_at=-inf
    copy_messages.Reply index=None members=[] backup=None error='' text='' programs=[]
    copy_messages.Connected old_secret=False level=5
    copy_messages.Pong leader_age=inf
    copy_messages.Granted generation=0
    discovery_messages.Founding is_fixed=False
    discovery_messages.Promises given=[] proposed=0 joining='' expected_by=''
    discovery_messages.NodeReport known=[] lookup_error='' voter=True voter_count=0
        promises=Promises(given=[], proposed=0, joining='', expected_by='') withdrawn=0 zone='' leader_priority=1
        peers=[] may_agree=True unreached=[]
    effects.Row deadline=None lease=None job=None wall_ms=0 own_deadline=None
    effects.WatchEvent previous_revision=0 watch=0
    effects.Watching oldest=None
    effects.Standing token=None waits=False reserved=False job=None taken_away=None
    effects.Answer number=0 revision=0 rows=[] count=0 changed=None series=None position=0 job_counts={} holders=[]
        error=None tokens=[] quotas=[] dropped=(0, 0)
    handshake.Hello level=1 version_name='0.1.0' may_hold_lease=True process_id='' keeps_copy=False
        last_index=4611686018427387903 encrypts=True token_id='' max_frame_bytes=2147483648 highest_level=0
        lineage=Lineage(origin=b'', members_index=0, level=0, roster={})
    peer_messages.RequestVote pre=False transfer=False
    peer_messages.AppendEntries round=0 echo=0.0 age=inf clock=0 digest=None agreed=None disk_full=False
        failure_tolerance=None
    peer_messages.Fitness just_started=None
    peer_messages.AppendReply round=0 stamp=0.0 digest=None attentive=False disk_full=False fitness=None
    peer_messages.MembersAre election_timeout=0.0 autopilot=None node_id='' voter_count=0 voter=True zone=''
        closing=False roster={}
    peer_messages.AddMember node_id=None voter_count=0 in_place=False
    peer_messages.RemoveMember force=False
    peer_messages.TransferTo address=None
    peer_messages.MembersRequest padding=b''
    peer_messages.MembersReply digests={} links_down={} round_trips={} delays={}
    peer_messages.Process process_id=''
    peer_messages.Lineage origin=b'' members_index=0 level=0 roster={}
    peer_messages.Link address=''
    peer_messages.LinksAre level_hold='' acknowledged={} closing={} max_dict_bytes=0 level_holds={}
    queries.Expected whole=None ranges=[]
    queries.Find expected=None
    queries.Pairs after=None limit=None reverse=False values=True
    queries.ReadEntries after=0 limit=0 since=None values=True
    queries.CountJobs nested=False
    queries.Jobs values=True
    queries.Tokens token_id=None
    queries.Quotas under=b''
    queries.SumUsage limit=None
"""
"""The fields that a message may lack, in their order, each with the value that the receiver then assumes.

Add a new field here, with the value that is true of a release that doesn't send it. If no value is, use None for
"unknown". Don't change a value that has been released."""


def optional_fields(kind: type[msgspec.Struct]) -> list[str]:
    """Return the fields that have a default, as `WHEN_LEFT_OUT` lists them."""
    optional = [field for field in msgspec.structs.fields(kind) if not field.required]
    defaults = [field.default_factory() if field.default is msgspec.NODEFAULT else field.default for field in optional]
    return [f"{field.name}={default!r}" for field, default in zip(optional, defaults, strict=True)]


def test_fields_that_an_older_release_leaves_out_keep_their_meaning() -> None:
    """A default is part of the protocol, because it stands for what an older release can't say. Other tests build their
    messages with all fields, so they don't notice if it changes."""
    names = [each.name for each in pkgutil.iter_modules(messages.__path__, "replidict.messages.")]
    found = {}
    for module in [*names, "replidict.transport.handshake"]:
        for name, kind in vars(importlib.import_module(module)).items():
            if isinstance(kind, msgspec.StructMeta) and kind.__module__ == module and optional_fields(kind):
                found[f"{module.rpartition('.')[2]}.{name}"] = " ".join(optional_fields(kind))
    rows = [row.split() for row in re.split(r"\n    (?=\w)", WHEN_LEFT_OUT.strip())]
    assert found == {name: " ".join(fields) for name, *fields in rows}
