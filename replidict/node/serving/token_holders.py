"""Checks the messages and values of connected processes that use an access token, and so are not trusted.

A *pin* is a single key that a process copies besides its prefixes.
"""

import msgspec

from replidict.fsm.access.guard import QUERY_KEYS_MAX
from replidict.fsm.access.rights import Access, Touch
from replidict.fsm.values.codec import LABEL
from replidict.fsm.values.decoding import has_more_parts
from replidict.messages import copy_messages as msg
from replidict.transport.framing import WireError

MESSAGE_BYTES = 4 * 1024 * 1024
"""The maximum size of a message that is not a write or a query."""

MESSAGE_PARTS = 200_000
"""How many scalars and containers a message, or the command in it, may have. Each takes memory and time when it is
decoded, however short it is."""

QUERY_PARTS = 4 * QUERY_KEYS_MAX
"""How many scalars and containers a query may have."""

IDS_MAX = 12_000
"""How many leases, requests, or watches and pins one message may name. The sender chooses their ids, and the time to
put ids that collide into a hash table grows with the square of their number."""

_check_structure = msgspec.msgpack.Decoder(msgspec.Raw).decode

MESSAGES: dict[type, Touch | None] = {
    msg.Connect: None,  # `TokenFeed` limits the subscription
    msg.Subscribe: None,
    msg.Cancel: None,
    msg.AskQuery: None,  # see `calls.token_answers`
    msg.Forward: None,  # see `fsm.access.traits`
    msg.Renew: None,  # becomes an `AsToken`
    msg.Ping: None,
    msg.AskIndex: None,
    msg.Report: None,
    msg.GetMembers: None,
    msg.GetPrograms: Touch("cluster", "list the programs"),
    msg.ChangeMembers: Touch("cluster", "change the members"),
}
"""What each message of a connected process touches, or None if it touches nothing but what it contains. Any other
message is refused."""


def check_parts(data: bytes | bytearray) -> None:
    """Raise `WireError` if a message or command has too many parts to be decoded."""
    if has_more_parts(data, MESSAGE_PARTS):
        raise WireError("protocol", f"a message has more than {MESSAGE_PARTS:,} parts (scalars and containers)")


def check_message(access: Access, message: msg.FromConnected, size: int) -> None:
    """Raise `AccessDenied` if a token may not send this message, or `WireError` if it is invalid."""
    if size > MESSAGE_BYTES and not isinstance(message, msg.Forward | msg.AskQuery):
        raise WireError("protocol", f"a message of {size:,} bytes is too large: the limit is {MESSAGE_BYTES:,}")
    if _count_ids(message) > IDS_MAX:
        raise WireError("protocol", f"a message names more than {IDS_MAX:,} leases, requests or watches")
    if isinstance(message, msg.Forward):
        check_parts(message.command)
    if isinstance(message, msg.Connect) and message.subscribe is None:
        raise WireError("protocol", "a process with a token can't get the log")
    # The right that the message needs, if any. One that is not listed counts as concerning the whole cluster.
    touch = MESSAGES.get(type(message), Touch("cluster", f"send the message {type(message).__name__}"))
    if touch is not None:
        access.check(touch)


def _count_ids(message: msg.FromConnected | None) -> int:
    """Return the largest number of ids of one kind in a message."""
    if isinstance(message, msg.Connect):
        return _count_ids(message.subscribe)
    if isinstance(message, msg.Subscribe):
        return max(len(message.leases), len(message.requests), len(message.watches) + len(message.pins))
    return len(message.leases) if isinstance(message, msg.Renew) else 0


def is_value(data: bytes) -> bool:
    """Check only the structure of a value, because decoding it could hold the GIL for seconds, as a set of numbers with
    the same hash does. A value of a custom codec can't be checked, because the node may not have that codec."""
    if data.startswith(LABEL):  # a custom codec's value: `LABEL`, a length byte, and a name of that length come first
        return len(data) > len(LABEL) and len(data) > len(LABEL) + data[len(LABEL)]
    try:
        _check_structure(data)
    except msgspec.DecodeError, RecursionError:
        return False
    return True
