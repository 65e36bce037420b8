"""Checks the requests of clients with an access token: which keys, queues or locks each one uses, and its size.

Rules:

1. A request that is not in `TOUCHES` is refused to a token.
2. Sizes are checked before anything is decoded, because decoded data can be many times larger.
3. Writes are checked again by the state machine, which also refuses them once the token has ended.
"""

from collections.abc import Callable, Iterable
from typing import Annotated, Any

import msgspec

from replidict.errors import EncodingError
from replidict.fsm.access.rights import Access, Touch
from replidict.fsm.access.touches import key_touch
from replidict.fsm.values.equality import Malformed
from replidict.messages import client_messages as msg
from replidict.node.serving.token_holders import is_value
from replidict.options import Options

ENTRIES_MAX = 4096
"""How many entries a request may have. `replidict import` sends fewer."""

ENTRIES_BYTES = 512 * 1024
"""How many bytes a request may have, unless it has only one entry."""

_decode_entries = msgspec.msgpack.Decoder(
    Annotated[list[msg.EncodedEntry], msgspec.Meta(max_length=ENTRIES_MAX)]
).decode


def _writes_key(request: Any) -> list[Touch]:
    return [key_touch(request.key)]


def _reads_key(request: Any) -> list[Touch]:
    return [key_touch(request.key, writes=False)]


def _lists(request: Any) -> list[Touch]:
    return [Touch("listing", request.prefix or "", writes=False)]


def _lists_keys(request: Any) -> list[Touch]:
    """Any token may list zero keys, because that is how `Client.is_current` makes a linearizable read."""
    return [] if request.limit == 0 else _lists(request)


def _writes_entries(request: Any) -> Iterable[Touch]:
    return (key_touch(entry.key) for entry in _decode_entries(request.entries))


def _filtered(request: object) -> list[Touch]:
    """For a request whose handler limits the answer to what may be read."""
    return []


def _public(request: object) -> list[Touch]:
    """For a request whose answer is not about keys, queues or locks."""
    return []


def _only_trusted(what: str) -> Callable[[Any], list[Touch]]:
    return lambda request: [Touch("cluster", what)]


TOUCHES: dict[type, Callable[[Any], Iterable[Touch]]] = {
    msg.GetRequest: _reads_key,
    msg.SetRequest: _writes_key,
    msg.AddRequest: _writes_key,
    msg.ReplaceRequest: _writes_key,
    msg.SetWithTtlRequest: _writes_key,
    msg.SetFencedRequest: lambda request: [*_writes_key(request), Touch("lock", request.lock, writes=False)],
    msg.IncrementRequest: _writes_key,
    msg.DeleteRequest: _writes_key,
    msg.DeleteIfRequest: _writes_key,
    msg.DeletePrefixRequest: lambda request: [Touch("prefix", request.prefix)],
    msg.SetManyRequest: _writes_entries,
    msg.CheckEntriesRequest: _writes_entries,
    msg.CheckAccessRequest: _writes_entries,
    msg.WatchRequest: lambda request: _lists(request) if request.key is None else _reads_key(request),
    msg.ListKeysRequest: _lists_keys,
    msg.ListEntriesRequest: _lists,
    msg.ExportRequest: _lists,
    msg.GetLocksRequest: _filtered,
    msg.ListQueuesRequest: _filtered,
    msg.BreakLockRequest: lambda request: [Touch("lock", request.name)],
    msg.ListJobsRequest: lambda request: [Touch("entries", request.prefix, writes=False)],
    msg.ChangeJobRequest: lambda request: [Touch("entries", request.prefix)],
    msg.GetStatusRequest: _public,
    msg.GetMembersRequest: _public,
    msg.GetLimitsRequest: _public,
    msg.AddPeerRequest: _only_trusted("add members"),
    msg.RemovePeerRequest: _only_trusted("remove members"),
    msg.TransferRequest: _only_trusted("transfer leadership"),
    msg.JoinRequest: _only_trusted("join the cluster"),
    msg.RepairRequest: _only_trusted("replace a damaged member"),
    msg.DiscoverRequest: _only_trusted("create or join a cluster"),
    msg.SupersedeRequest: _only_trusted("replace the cluster"),
    msg.BackupRequest: _only_trusted("back up"),
    msg.CreateTokenRequest: _only_trusted("create tokens"),
    msg.ListTokensRequest: _only_trusted("list the tokens"),
    msg.ListProgramsRequest: _only_trusted("list the programs"),
    msg.RevokeTokenRequest: _only_trusted("revoke tokens"),
}
"""For each type of request, a function that returns what the token must have access to."""


def check_request(access: Access, request: msg.Request, options: Options) -> None:
    """Raise `AccessDenied` if a token may not make this request, `EncodingError` if a key or value is invalid or too
    large, and `ValueError` if the entries are too large together."""
    _check_fields(request, options)
    touches_of = TOUCHES.get(type(request), _only_trusted(f"use the request {type(request).__name__}"))
    try:
        access.check(*touches_of(request))
    except Malformed as error:
        raise EncodingError(f"this is not an encoded key: {error}") from None


def _check_fields(struct: msgspec.Struct, options: Options) -> None:
    """Check the fields of a request, or of one of its entries. Whatever is not a value has the limit of a key."""
    for field in struct.__struct_fields__:
        content = getattr(struct, field)
        if field == "entries":
            _check_entries(content, options)
        elif isinstance(content, bytes | str):
            option = "max_value_bytes" if field == "value" else "max_key_bytes"
            limit = getattr(options, option)
            if len(content) > limit:
                raise EncodingError(f"a {field} of {len(content)} bytes is larger than Options({option}={limit})")
            if field == "value" and isinstance(content, bytes) and not is_value(content):
                raise EncodingError("these bytes are not a value: they are neither MessagePack nor from a custom codec")


def _check_entries(encoded: bytes, options: Options) -> None:
    entries = _decode_entries(encoded)
    if len(entries) > 1 and len(encoded) > ENTRIES_BYTES:
        raise ValueError(f"the entries of one request may have {ENTRIES_BYTES:,} bytes: send fewer at a time")
    for entry in entries:
        _check_fields(entry, options)
