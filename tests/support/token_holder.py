"""A holder of a valid token that sends whatever it likes: random structs, and a connection that speaks the protocol."""

import time
from collections.abc import Callable
from functools import cache
from random import Random
from typing import Any

from msgspec import inspect as mi
from pysyncobj.poller import createPoller

from replidict.calls.arguments import credentials_of
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode, encode_key
from replidict.messages import copy_messages as msg
from replidict.messages import effects as fx
from replidict.messages.queries import encode_query
from replidict.transport.process_connections import TcpDialer
from replidict.version import THIS

TEXTS = [
    "own/",
    "own/q/",
    "own/q/",
    "own/s/",
    "own/a",
    "flags/",
    "flags/q/",
    "other/",
    "other/q/",
    "other/lock",
    "o",
    "",
]
TEXTS += ["replidict.transact 'other/a'", "replidict.transact", "own/" + "x" * 2000, "own/\0"]
KEYS = ["own/a", "own/b", "own/q/0000000000000001", "own/q/0000000000000002", "own/s/0000000000000009", "flags/a"]
KEYS += ["other/a", "other/q/0000000000000001", "own/\ud800", None, 7, (1, "own/")]
MALFORMED = [b"", b"\xc1", b"\xa5own/", b"\xd9\x05own/a", b"\x91" * 2000, b"\xd4\x63\x00"]

_type_info = cache(mi.type_info)


class Generator:
    """Makes random instances of message types. `numbers` are the ids of things that belong to others."""

    def __init__(self, seed: int, numbers: list[int]) -> None:
        self.random = Random(seed)
        self._numbers = numbers

    def make(self, kind: Any) -> Any:
        return self._make(_type_info(kind), "")

    def _make(self, info: mi.Type, name: str) -> Any:
        choice = self.random.choice
        is_odd = self.random.random() < 0.1
        if name in ("checks", "ranges") and isinstance(info, mi.ListType) and self.random.random() < 0.7:
            return []  # so that most transactions commit
        match info:
            case mi.UnionType(types=types):
                return self._make(choice(types), name)
            case mi.StructType(cls=cls, fields=fields) | mi.NamedTupleType(cls=cls, fields=fields):
                return cls(**{field.name: self._make(field.type, field.name) for field in fields})
            case mi.DataclassType(cls=cls, fields=fields):
                return cls(*(self._make(field.type, field.name) for field in fields))
            case mi.ListType(item_type=item) | mi.VarTupleType(item_type=item):
                return [self._make(item, name) for _ in range(choice([0, 1, 1, 2, 3]))]
            case mi.TupleType(item_types=items):
                return tuple(
                    self._make(item, "value" if at and name == "items" else name) for at, item in enumerate(items)
                )
            case mi.DictType(key_type=key, value_type=value):
                return {self._make(key, name): self._make(value, name)}
            case mi.LiteralType(values=values):
                return choice(values)
            case mi.IntType() if is_odd:
                return choice([0, -1, -(2**63), 2**31, 2**62 - 1, 2**63 - 1, 2**64 - 1])
            case mi.IntType():
                return choice(self._numbers) if self.random.random() < 0.2 else choice([1, 1, 2, 3])
            case mi.FloatType():
                return choice([0.0, -1.0, 1e308, float("nan")])
            case mi.BoolType():
                return choice([False, True])
            case mi.StrType():
                return choice(TEXTS if self.random.random() < 0.5 else TEXTS[:4])
            case mi.BytesType() if is_odd:
                return choice(MALFORMED)
            case mi.BytesType() if name.startswith("prefix") or name == "after":
                return choice(TEXTS).encode()
            case mi.BytesType() if name in ("value", "expected", "by", "default"):
                return encode(choice([1, 2.5, "text", [1]]))
            case mi.BytesType():
                return encode_key(choice(KEYS if self.random.random() < 0.5 else KEYS[:5]))
        assert isinstance(info, mi.NoneType), info
        return None


class Holder:
    """One connection to a node, with a token."""

    def __init__(self, address: str, token: str) -> None:
        self._poller = createPoller("auto")
        self._dialer = TcpDialer(self._poller, credentials_of([address], None, None, False, token))
        self.received = bytearray()
        self.messages: list[Any] = []
        self.effects: list[Any] = []
        self.connection = self._dialer.dial(address, self._dialer.resolve(address)[0], self._on_message)
        self.until(self.connection.poll_handshake)
        self._number = 2**40

    def __enter__(self) -> Holder:
        return self

    def __exit__(self, *exception: object) -> None:
        self.connection.close()
        self._dialer.tick()

    def _on_message(self, body: bytearray) -> None:
        self.received += body
        message = msg.decode_to_connected(bytes(body))
        self.messages.append(message)
        if isinstance(message, msg.Effects):
            self.effects += fx.decode_effects(message.effects)

    def until(self, condition: Callable[[], Any]) -> Any:
        """Read until the condition is true, and return its value. Returns None if the node disconnects first."""
        deadline = time.monotonic() + 120
        while not (found := condition()) and not self.connection.dead:
            assert time.monotonic() < deadline, "the node has not answered"
            self._poller.poll(0.05)
        return found or None

    def send(self, message: Any) -> None:
        self.connection.send(msg.encode(message))

    def connect(self, subscribe: msg.Subscribe | None) -> Holder:
        self.send(msg.Connect(msg.VERSION, THIS.version, "", 0, False, 0.0, THIS.level, None, subscribe))
        self.effect(lambda each: isinstance(each, fx.Progress))
        return self

    def effect(self, is_wanted: Callable[[Any], bool]) -> Any:
        """Wait for an effect, and take it."""
        found = self.until(lambda: next(filter(is_wanted, self.effects), None))
        self.effects = [each for each in self.effects if each is not found]
        return found

    def ask(self, query: Any, linearizable: bool = False) -> fx.Answer | None:
        self._number += 1
        self.send(msg.AskQuery(self._number, encode_query(query), linearizable))
        return self.effect(lambda each: isinstance(each, fx.Answer) and each.number == self._number)

    def open_session(self) -> None:
        nonce = Random().randbytes(16)
        self.send(msg.Forward(cmd.encode(cmd.OpenSession(nonce))))
        self.session = self.effect(lambda each: isinstance(each, fx.SessionOutcome)).session
        self._sequence = 0

    def write(self, *operations: Any) -> Any:
        """Send the next batch, and return its results, or None if the node disconnects."""
        self._sequence += 1
        return self.write_as(self.session, self._sequence, *operations)

    def write_as(self, session: int, sequence: int, *operations: Any) -> Any:
        self.send(msg.Forward(cmd.encode(cmd.Batch(session, sequence, 0, list(operations)))))
        outcome = self.effect(lambda each: isinstance(each, fx.BatchOutcome) and each.sequence == sequence)
        return outcome and outcome.results
