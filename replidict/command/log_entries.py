"""Describes log entries in words, for `replidict inspect`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import msgspec

from replidict.command.output import (
    shortened,
    size,
)
from replidict.errors import EncodingError
from replidict.machine import commands as cmd
from replidict.machine.codec import DEFAULT_CODEC, decode_key, literal

T = TypeVar("T")

SHOWN = 3
"""At most this many writes are shown for each log entry, and at most this many keys for each write."""

_WORDS: dict[type[cmd.Operation | cmd.Write], str] = {
    cmd.Acquire: "acquire {name} for {holder}",
    cmd.Add: "add {key} = {value}",
    cmd.AdoptEntries: "adopt the entries under {prefix}",
    cmd.Append: "append to {prefix} {value}",
    cmd.BreakLock: "break_lock {name} of token {token}",
    cmd.CancelJob: "cancel job {number} of {prefix}",
    cmd.Clear: "clear",
    cmd.CloseSession: "close session {session}",
    cmd.CompareAndSet: "compare_and_set {key} from {expected} = {value}",
    cmd.CreateToken: "create the token {name}",
    cmd.Delete: "delete {key}",
    cmd.DeletePrefix: "clear {prefix}",
    cmd.DestroyEntries: "destroy entries under {prefix}",
    cmd.EndAttempt: "end the attempt of request {request}",
    cmd.EndLeases: "end leases {leases}",
    cmd.Expire: "expire {key} in {ttl_ms}",
    cmd.FinishJob: "finish the job {key} of request {request}",
    cmd.GiveBackJob: "give back the job of request {request}",
    cmd.ImportJob: "import job {number} of {prefix}",
    cmd.Increment: "increment {key} by {by}",
    cmd.IncrementExpiring: "increment {key} by {by}, for {ttl_ms} if new",
    cmd.OpenLease: "lease {lease} for {ttl_ms}",
    cmd.PassJob: "pass on the job of request {request}",
    cmd.Pop: "pop {key}",
    cmd.PopItem: "popitem",
    cmd.Put: "set {key} = {value}",
    cmd.PutJob: "put into {prefix} {value}",
    cmd.PutUniqueJob: "put into {prefix} {value} as {unique}",
    cmd.RefusedWrite: "refused: {result}",
    cmd.ReleaseLock: "release {name} of request {request}",
    cmd.Remove: "pop {key} if at revision {revision}",
    cmd.RenewLeases: "renew leases {leases}",
    cmd.Replace: "replace {key} = {value} if at revision {revision}",
    cmd.RetryJob: "retry job {number} of {prefix}",
    cmd.RevokeToken: "revoke the token {name}",
    cmd.Rewrite: "rewrite {key} = {value}",
    cmd.SetDefault: "setdefault {key} = {value}",
    cmd.SetJobError: "record the error of job {number} of {prefix}",
    cmd.StartJob: "start the job of request {request}",
    cmd.Take: "pop {key}",
    cmd.TakeJob: "take a job of {prefix} for request {request}",
    cmd.TakeJobAs: "take a job of {prefix} as worker {worker} for request {request}",
    cmd.TakeLimitedJob: "take a job of {prefix} with limits for request {request}",
}
"""A format string for each operation. The placeholders are the operation's fields."""


def described(command: bytes) -> str:
    """Describe the encoded command of a log entry in words."""
    try:
        decoded = cmd.decode(command)
    except ValueError:
        return "a command unknown to this release: upgrade replidict"
    match decoded:
        case cmd.NoOp() | cmd.BeginTerm():
            return "a leader begins its term"
        case cmd.OpenSession():
            return "a session begins"
        case cmd.Batch(operations=operations):
            return _some(operations, _operation, "; ") or "no writes"
        case cmd.Configuration(voters=voters, learners=learners):
            return f"voters {' '.join(voters)}" + (f", learners {' '.join(learners)}" if learners else "")
        case cmd.RaiseLevel(level=level):
            return f"the feature level is {level}"
        case cmd.SetLimits(members=members):
            return f"the dict may grow to {size(min(members.values()))}" if members else "the dict has no size limit"
        case cmd.Tick(milliseconds=milliseconds):
            return f"the cluster's clock shows {milliseconds / 1000:.3f} s"


def _operation(operation: cmd.Operation | cmd.Write) -> str:
    match operation:
        case cmd.Update(items=items):
            return "update " + _some(items, lambda item: f"{_field('key', item[0])} = {_field('value', item[1])}")
        case cmd.Remove(last=True):
            return f"popitem {_field('key', operation.key)} if at revision {operation.revision}"
        case cmd.Take(key=None):
            return "popitem"
        case cmd.Expire(ttl_ms=None):
            return f"expire {_field('key', operation.key)} never"
        case cmd.Expiring(operation=inner, ttl_ms=ttl_ms, lease=lease):
            for_how_long = "" if ttl_ms is None else f" for {_field('ttl_ms', ttl_ms)}"
            return _operation(inner) + for_how_long + ("" if lease is None else f" with lease {lease}")
        case cmd.AsToken(operation=acted):
            return f"{_operation(acted)} for a token"
        case cmd.Enqueue(operation=entry):
            return _operation(entry)
        case cmd.Fenced(name=name, token=token, operation=inner):
            return f"{_operation(inner)} if {literal(name)} is held with token {token}"
        case cmd.Transact(checks=checks, writes=writes, whole=whole):
            seen = [f"{_field('key', key)} {'absent' if at is None else f'at revision {at}'}" for key, at in checks]
            seen += [] if whole is None else [f"all at revision {whole}"]
            for keys, count, newest in operation.ranges if isinstance(operation, cmd.TransactUnder) else ():
                bounds = f" from {literal(keys.first)}" if keys.first else ""
                bounds += "" if keys.behind is None else f" before {literal(keys.behind)}"
                seen.append(f"{count} keys under {literal(keys.prefix)}{bounds} up to revision {newest}")
            condition = f" if {_some(seen, str)}" if seen else ""
            return f"transaction: {_some(writes, _operation) or 'no writes'}{condition}"
    fields = msgspec.structs.asdict(operation)
    return _WORDS[type(operation)].format_map({name: _field(name, value) for name, value in fields.items()})


def _some(items: Sequence[T], words: Callable[[T], str], between: str = ", ") -> str:
    more = len(items) - SHOWN
    return between.join(map(words, items[:SHOWN])) + (f"{between}and {more} more" if more > 0 else "")


def _field(name: str, value: Any) -> str:
    """Describe the value of the field `name` of an operation."""
    if isinstance(value, bytes):
        try:
            return shortened(literal((decode_key if name == "key" else DEFAULT_CODEC.decode)(value)), 40)
        except EncodingError:  # encoded by the program's own codec
            return shortened(repr(value), 40)
    if isinstance(value, list):
        return _some(value, str)
    return f"{value / 1000:g} s" if name == "ttl_ms" else shortened(literal(value))
