"""What a node accepts from a connected process that has an access token, and what it shows that process of itself."""

from __future__ import annotations

from replidict.machine.access.rights import Access, Touch
from replidict.protocol import copy_messages as msg
from replidict.transport.framing import WireError

MESSAGE_BYTES = 4 * 1024 * 1024
"""The maximum size of a message that is not a write."""

MESSAGES: dict[type, Touch | None] = {
    msg.Connect: None,  # `TokenFeed` limits the subscription
    msg.Subscribe: None,
    msg.Cancel: None,
    msg.AskQuery: None,  # see `operations.token_answers`
    msg.Forward: None,  # see `machine.access.touches`
    msg.Renew: None,  # becomes an `AsToken`
    msg.Ping: None,
    msg.AskIndex: None,
    msg.Report: None,
    msg.GetMembers: None,
    msg.ChangeMembers: Touch("cluster", "change the members"),
}
"""What each message of a connected process touches, or None if it touches nothing but what it contains. Any other
message is refused."""


def check_message(access: Access, message: msg.FromConnected, size: int) -> None:
    """Raise `AccessDenied` if a token may not send this message, or `WireError` if it is invalid."""
    if size > MESSAGE_BYTES and not isinstance(message, msg.Forward):
        raise WireError("protocol", f"a message of {size:,} bytes is too large")
    if isinstance(message, msg.Connect) and message.subscribe is None:
        raise WireError("protocol", "a process with a token can't get the log")
    touch = MESSAGES.get(type(message), Touch("cluster", f"send the message {type(message).__name__}"))
    if touch is not None:
        access.check(touch)
