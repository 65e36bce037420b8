"""Lists the commands that each earlier release knows. Members that run it are sent no others.

A new command or operation, or a new field of an existing one, needs a new feature level. An older release stops at a
command that it does not know. It ignores fields that it does not know, and then its state differs from that of the
others.
"""

import re
from annotationlib import Format, get_annotations
from collections import ChainMap
from typing import get_args

import msgspec
import pytest

from replidict.fsm import commands as cmd
from replidict.version import LEVEL
from tests.compat.old_release import EARLIER_LEVELS

RELEASED = {
    1: """
        NoOp 1
        OpenSession 2 nonce: bytes
        Batch 3 session: int, sequence: int, acknowledged: int, operations: list[Operation]
        Configuration 4 voters: list[str], learners: list[str], node_ids: dict[str, str], readers: list[str]
        Put 1 key: bytes, value: bytes
        Add 2 key: bytes, value: bytes
        SetDefault 3 key: bytes, value: bytes
        Delete 4 key: bytes
        Pop 5 key: bytes
        PopItem 6
        Update 7 items: list[tuple[bytes, bytes]]
        Clear 8
        CompareAndSet 9 key: bytes, expected: bytes, value: bytes
        Replace 10 key: bytes, value: bytes, revision: int
    """,
    2: """
    Tick 6 milliseconds: int, token: int
    TimedBatch 7 session: int, sequence: int, acknowledged: int, operations: list[Operation]
    Remove 40 key: bytes, revision: int, last: bool
    Take 41 key: bytes | None
    Increment 31 key: bytes, by: bytes, default: bytes
    Rewrite 32 key: bytes, value: bytes
    Transact 30 checks: list[tuple[bytes, int | None]], writes: list[Write], whole: int | None
    Expiring 11 operation: Put | Add | CompareAndSet | Replace, ttl_ms: int | None, lease: int | None
    Fenced 12 name: str, token: int, operation: Put | Add | CompareAndSet | Replace | Expiring | Increment | Transact
    Expire 13 key: bytes, ttl_ms: int | None
    OpenLease 14 lease: int, ttl_ms: int
    RenewLeases 15 leases: list[int]
    EndLeases 16 leases: list[int]
    Acquire 17 name: str, request: int, lease: int, shared: bool, permits: int, wait: bool, holder: str, info: str
    ReleaseLock 18 name: str, request: int
    BreakLock 19 name: str, token: int
    """,
    3: """
    DeletePrefix 42 prefix: str
    IncrementExpiring 43 key: bytes, by: bytes, default: bytes, ttl_ms: int
    Append 44 prefix: str, value: bytes, keep: int | None
    PutJob 45 prefix: str, value: bytes, priority: int, rest_ms: int
    TakeJob 46 prefix: str, request: int, lease: int, wait: bool
    GiveBackJob 47 request: int, rest_ms: int | None
    FinishJob 48 key: bytes, request: int
    AdoptEntries 49 prefix: str, jobs: bool, empty_at: int
    """,
    4: """
    AutopilotConfiguration 8 voters: list[str], learners: list[str], node_ids: dict[str, str], readers: list[str], \
autopilot: AutopilotState
    PutUniqueJob 50 prefix: str, value: bytes, priority: int, rest_ms: int, unique: str
    TakeLimitedJob 51 prefix: str, request: int, lease: int, wait: bool, max_attempts: int, limit_ms: int
    StartJob 52 request: int, max_attempts: int, limit_ms: int
    EndAttempt 53 request: int, rest_ms: int | None, error: str | None, count: bool, fail: bool
    RetryJob 54 prefix: str, number: int
    CancelJob 55 prefix: str, number: int
    DestroyEntries 56 prefix: str, jobs: bool, numbers: list[int], last: int | None
    Enqueue 57 operation: Append | PutJob | PutUniqueJob
    ImportJob 58 prefix: str, number: int, priority: int, rest_ms: int, attempts: int, failed: bool, \
unique: str | None, error: str | None
    """,
    5: """
    BeginTerm 9 term_id: str
    SetLimits 17 members: dict[str, int]
    OpenTokenSession 10 nonce: bytes, token_id: str
    TransactUnder 59 checks: list[tuple[bytes, int | None]], writes: list[Write], whole: int | None, ranges: \
list[tuple[KeyRange, int, int]], read_at: int
    CreateToken 70 name: str, id: str, verifier: bytes, read: tuple[str, ...], write: tuple[str, ...], ttl_ms: int | \
None
    RevokeToken 71 name: str
    RefusedWrite 73 result: str
    TakeJobAs 94 prefix: str, request: int, lease: int, wait: bool, max_attempts: int, limit_ms: int, worker: int
    PassJob 95 request: int, rest_ms: int | None, error: str, worker: int
    SetJobError 96 prefix: str, number: int, attempts: int, error: str
    CloseSession 64 session: int
    AsToken 72 token_id: str, operation: OwnOperation
    """,
    6: """
    UpdateToken 74 name: str, read: tuple[str, ...] | None, write: tuple[str, ...] | None, sets_ttl: bool, ttl_ms: \
int | None
    DatedExpire 101 key: bytes, ttl_ms: int | None, now_ms: int
    DatedAdd 102 key: bytes, value: bytes, ttl_ms: int | None, now_ms: int
    DatedIncrement 103 key: bytes, by: bytes, default: bytes, ttl_ms: int | None, now_ms: int
    SetQuota 104 prefix: str, max_bytes: int | None, evict: bool
    DatedPut 100 operation: Put, ttl_ms: int | None, lease: int | None, wall_ms: int
    """,
    7: "",
    8: """
    TransactWithExpiries 105 checks: list[tuple[bytes, int | None]], writes: list[Write], whole: int | None, ranges: \
list[tuple[KeyRange, int, int]], read_at: int, expiries: list[tuple[bytes, int | None, bool]]
    RewriteExisting 107 key: bytes, value: bytes
    """,
    9: """
    Resume 18 milliseconds: int, token: int, skipped_ms: int
    RemoveJob 110 prefix: str, job: int | str
    """,
    10: """
    ConditionalIncrement 111 key: bytes, by: bytes, default: bytes, ttl_ms: int | None, minimum: bytes | None, \
maximum: bytes | None, kind: str | None, turns: tuple[str, ...]
    """,
}
"""For each feature level: the commands and operations that it added, with their tags and fields. A level is added when
the first release that has it is published, and never changes afterwards."""

COMMANDS = {
    cmd.NoOp: 1, cmd.OpenSession: 1, cmd.Batch: 1, cmd.Configuration: 1, cmd.Tick: 2, cmd.TimedBatch: 2,
    cmd.AutopilotConfiguration: 4, cmd.BeginTerm: 5, cmd.SetLimits: 5, cmd.OpenTokenSession: 5, cmd.Resume: 9,
}  # fmt: skip
"""The level of each command, except for `RaiseLevel`, which may be proposed at any level."""

LEVELS = COMMANDS | {kind: vars(kind).get("level") for kind in (*get_args(cmd.Operation), *get_args(cmd.Write))}


def shape(kind: type[msgspec.Struct]) -> str:
    """Describe a command or operation as in `RELEASED`."""
    given = ChainMap(*(get_annotations(base, format=Format.STRING) for base in kind.__mro__))
    fields = ", ".join(f"{name}: {given[name]}" for name in kind.__struct_fields__)
    return f"{kind.__name__} {kind.__struct_config__.tag} {fields}".rstrip()


def test_every_command_has_a_level() -> None:
    """Each command and operation has a feature level of its own, not an inherited one, and this release knows it."""
    assert set(COMMANDS) == set(get_args(cmd.Command)) - {cmd.RaiseLevel}
    assert set(LEVELS.values()) <= set(range(1, LEVEL + 1))


def test_every_earlier_level_is_written_down() -> None:
    """`RELEASED` lists every level that an earlier release has. Only the current level may be new."""
    assert set(RELEASED) == set(EARLIER_LEVELS.values()) >= set(range(1, LEVEL))


@pytest.mark.parametrize("level", RELEASED)
def test_a_released_level_has_what_it_had(level: int) -> None:
    """The commands and operations of a released level never change, nor do their fields."""
    # An operation that contains another one may accept those of later levels, too. It then needs their level.
    later = "|".join(kind.__name__ for kind, needed in LEVELS.items() if needed > level) or "nothing"
    present = {re.sub(rf" \| ({later})\b", "", shape(kind)) for kind, needed in LEVELS.items() if needed == level}
    assert present == {line.strip() for line in RELEASED[level].strip().splitlines()}
