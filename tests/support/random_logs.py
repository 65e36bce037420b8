"""Random logs with every type of operation, built from the declared types of its fields.

Programs send what the package's own calls could. The holder of a token may send anything that a node lets into the log.
"""

import datetime as dt
import os
import re
import subprocess
import sys
from decimal import Decimal
from typing import get_args
from uuid import UUID
from zoneinfo import ZoneInfo

from hypothesis import strategies as st
from msgspec import inspect as mi
from msgspec.structs import replace

from replidict.errors import EncodingError
from replidict.fsm import commands as cmd
from replidict.fsm.access.arguments import check_arguments
from replidict.fsm.queues import key_of
from replidict.fsm.size.total import size_of
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC, encode, encode_key
from replidict.fsm.values.decoding import FROZENDICT_LEVEL, count_frozendicts
from replidict.node.serving.token_feed import check_encoded
from replidict.options import Options
from replidict.version import LEVEL
from tests.support import replaying
from tests.support.state_machine import NONCE, apply_next
from tests.support.token_holder import Generator
from tests.support.values import odd_value

OPTIONS = Options()
TOKENS = [
    cmd.CreateToken("some", "some", b"", ("flags/",), ("own/",), None),
    cmd.CreateToken("all", "all", b"", (), ("",), None),
]
PREFIXES = ["own/q/", "own/r/", "own/s/", "flags/"]
NOON = dt.datetime(2020, 1, 1, 12, tzinfo=dt.UTC)
NUMBERS = [0, 1, 1.0, Decimal("1.00"), 0.1, 1e308, 10**30, Decimal("1E+30")]
KEYS = [
    *NUMBERS, None, True, "own/\ud800", b"a", (1, b"a"), (1.0, b"a"), frozenset({1, "a", b"a"}), UUID(int=1), NOON,
    NOON.astimezone(dt.timezone(dt.timedelta(hours=1))), NOON.replace(tzinfo=None), NOON.date(), NOON.timetz(),
]  # fmt: skip
VALUES = [
    *KEYS, float("nan"), Decimal("sNaN"), NOON.replace(tzinfo=ZoneInfo("UTC")), [1, NOON], [1.0, NOON], {1, "a", "b"},
    {"a": 1, "b": 2}, {"b": 2, "a": True}, {(1,): dt.timedelta(1)}, bytearray(b"a"), "x" * 300, "y" * 900,
]  # fmt: skip
INTEGERS = {
    "permits": [0] * 19 + [2],
    "ttl_ms": [5, 10, 40, 5000],
    "rest_ms": [0, 0, 0, 5, 20],
    "limit_ms": [0, 0, 5, 20],
    "now_ms": [1, 10, 50],
    "max_bytes": [1, 600, 2500],
    "empty_at": [0],
}
"""The usual values of fields, by name. Other fields get small numbers."""

THEMES = [
    "",
    "Acquire",
    "Job|Attempt",
    "PutJob|TakeJob$|EndLeases",
    "Append|Transact|Entries|Delete",
    "Quota|Update$",
    "Expir|Dated|Increment|Lease|Prefix|Quota",
    "CompareAndSet|^Put$",
    "Token|Session|Lease|Lock|Acquire|Fenced",
]
"""Most operations of a log have names that match one of these, so that they affect each other."""


class RandomLog(Generator):
    """Makes log entries, and applies them to `machine`, so that later ones can refer to what exists."""

    def __init__(self, seed, level=LEVEL, *, only_released_calls=False):
        super().__init__(seed, [1])
        self.machine = StateMachine(DEFAULT_CODEC)
        self._level = level
        self._only_released_calls = only_released_calls
        self._kinds = get_args(cmd.Operation)
        self._usual_kinds = [kind for kind in self._kinds if re.search(THEMES[seed % len(THEMES)], kind.__name__)]
        self._token_id = None  # of the batch that is being made

    def entries(self, steps):
        """Yield encoded commands with their outcomes."""
        for command in map(cmd.encode, self._commands(steps)):
            yield command, apply_next(self.machine, command)

    def _commands(self, steps):
        choice = self.random.choice
        coordination = self.machine.coordination
        yield cmd.RaiseLevel(self._level)
        yield from self._batch(TOKENS)
        for _ in range(steps):
            self._token_id = choice([None, None, *coordination.tokens.by_id])
            if self._chance(0.15):
                passed_ms = choice([0, 1, 5, 10, 30, 1000])
                now = coordination.clock.now + passed_ms
                follows_reboot = self._level >= cmd.RESUME_LEVEL and self._chance(0.1)
                yield cmd.Resume(now, skipped_ms=passed_ms) if follows_reboot else cmd.Tick(now)
            elif self._chance(0.05):
                limit = cmd.SetLimits({"node": size_of(self.machine) + choice([1, 2000, 10**6])})
                yield choice([limit, cmd.NoOp(), cmd.OpenSession(NONCE), cmd.Configuration(["a:1"], [])])
            elif not self._own_leases():
                yield from self._batch([cmd.OpenLease(self._new_id(), choice([30, 5000]))])
            else:
                kinds = self._usual_kinds if self._chance(0.8) else self._kinds
                yield from self._batch([self.make(choice(kinds)) for _ in range(choice([1, 1, 2, 5]))])

    def _batch(self, operations):
        """Yield a batch, after opening a session if needed. Sometimes a retry or a batch out of order follows."""
        machine = self.machine
        owners = machine.coordination.tokens.owners
        sessions = [number for number in machine.sessions if owners.get(number) == self._token_id]
        if not sessions:
            yield cmd.OpenSession(NONCE) if self._token_id is None else cmd.OpenTokenSession(NONCE, self._token_id)
        session = self.random.choice(sessions or [machine.applied_index])
        last = machine.sessions[session].sequence
        acknowledged = last - self.random.choice([0, 0, 3])
        batch = cmd.Batch(session, last + 1, acknowledged, [*filter(self._reaches_the_log, operations)])
        yield batch
        if self._chance(0.05):
            yield replace(batch, sequence=batch.sequence + self.random.choice([0, -2, 2]))

    def _reaches_the_log(self, operation):
        try:
            if self._sends_anything:
                check_encoded(operation, OPTIONS)
            else:
                for part in cmd.parts_of(operation):
                    check_arguments(part)
        except EncodingError:
            return False
        return operation.needed_level() <= self._level

    @property
    def _sends_anything(self):
        return self._token_id is not None and not self._only_released_calls

    def _chance(self, probability):
        return self.random.random() < probability

    def _new_id(self):
        return self.random.getrandbits(60)

    def _own_leases(self):
        leases = self.machine.coordination.leases
        return [lease for lease in leases.open if leases.owner(lease) == self._token_id]

    def _make(self, info, name):
        if self._sends_anything and self._chance(0.05):
            return super()._make(info, name)
        match info:
            case mi.IntType():
                return self.random.choice(self._integers(name) or [1])
            case mi.StrType():
                return self.random.choice(PREFIXES if self._chance(0.6) else PREFIXES[:1])
            case mi.BytesType() if name in ("key", "checks", "items"):
                return self._key()
            case mi.BytesType() if self._sends_anything and self._chance(0.6):
                return odd_value(self.random)
            case mi.BytesType():
                return encode(self.random.choice(NUMBERS if name in ("by", "default") else VALUES))
            case mi.ListType(item_type=item) if name == "items":
                return [self._make(item, name) for _ in range(self.random.randrange(12))]
            case mi.StructType():
                return self._aim(super()._make(info, name))
        return super()._make(info, name)

    def _integers(self, name):
        coordination = self.machine.coordination
        match name:
            case "lease" | "leases":
                return self._own_leases() if self._chance(0.9) else [*coordination.leases.open]
            case "request":
                return [*coordination.queues.held, *coordination.queues.waiting]
            case "token":
                return [coordination.locks.token]
            case "session":
                return [*self.machine.sessions]
            case "revision" | "whole":
                return [self.machine.revision]
        return INTEGERS.get(name, [0, 1, 1, 2, 3])

    def _key(self):
        choice = self.random.choice
        if self._sends_anything and self._chance(0.02):
            key = odd_value(self.random)
            # Unlike a value, a key with a frozendict can't reach the log below its level: nodes decode a token's keys.
            return b"" if self._level < FROZENDICT_LEVEL and count_frozendicts(key) else key
        if self.machine.items and self._chance(0.4):
            return choice([*self.machine.items.values()]).key
        prefix = choice(PREFIXES)
        number = self.random.randint(1, 9)
        return encode_key(choice([f"{prefix}{number}", f"{prefix}k{number}", key_of(prefix, number), choice(KEYS)]))

    def _aim(self, operation):
        """Make the fields of an operation agree with each other and with the state, so that it has an effect."""
        choice = self.random.choice
        coordination = self.machine.coordination
        new_ids = {name: self._new_id() for name in operation.traits.opens if name != "series"}
        if new_ids and not (self._sends_anything and self._chance(0.5)):
            return replace(operation, **new_ids)
        match operation:
            case cmd.Acquire() | cmd.ReleaseLock() if lock := coordination.locks.by_name.get(operation.name):
                tickets = lock.holders | lock.queue
                own = [request for request, ticket in tickets.items() if ticket.lease in self._own_leases()]
                return replace(operation, request=choice(own[-2:] or [*tickets]))
            case cmd.CompareAndSet() if self.machine.items and self._chance(0.8):
                return replace(operation, key=choice([*self.machine.items.values()]).key)
            case cmd.FinishJob() if operation.request in coordination.queues.held:
                job = coordination.queues.jobs[coordination.queues.held[operation.request]]
                return replace(operation, key=encode_key(key_of(job.prefix, job.number)))
            case cmd.AsToken():
                return replace(operation, token_id=choice(TOKENS).id)
            case cmd.UpdateToken() | cmd.RevokeToken() if self._chance(0.5):
                return replace(operation, name=choice(TOKENS).name)
        return operation


def random_log(seed, steps, **how):
    return [command for command, _ in RandomLog(seed, **how).entries(steps)]


def histories():
    """A Hypothesis strategy for short logs."""
    return st.builds(random_log, st.integers(0, 10**6), st.integers(0, 25))


def replayed_by(tree, logs, hash_seed, *flags):
    """Apply logs in a new interpreter, with the package in the folder `tree`. Returns one line for each entry."""
    environment = os.environ | {"PYTHONPATH": str(tree), "PYTHONHASHSEED": str(hash_seed)}
    command = [sys.executable, "-P", *flags, replaying.__file__]
    module, *lines = subprocess.check_output(command, env=environment, input=cmd.encode(logs)).decode().splitlines()
    assert module.startswith(str(tree))
    return lines
