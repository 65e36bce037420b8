"""Encodes and decodes the few etcd messages that the client needs.

Generated code would need a matching release of protobuf; this only needs `grpcio`. The field numbers are those of etcd
3's `rpc.proto`, `kv.proto` and `v3lock.proto`.
"""

from collections.abc import Iterable, Iterator

VARINT = 0
BYTES = 2

WITH_PREVIOUS = b"\x20\x01"
"""The field of a PutRequest that asks for the previous value and version."""


def varint(number: int) -> bytes:
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def bytes_field(number: int, data: bytes) -> bytes:
    return varint(number << 3 | BYTES) + varint(len(data)) + data


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    number = 0
    shift = 0
    while True:
        byte = data[at]
        number |= (byte & 0x7F) << shift
        at = at + 1
        shift = shift + 7
        if byte < 0x80:
            return number, at


def fields(data: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Yield the number and the value of each field. The value is an integer or bytes: etcd's answers here have no other
    types."""
    at = 0
    while at < len(data):
        tag, at = read_varint(data, at)
        if tag & 7 == VARINT:
            value, at = read_varint(data, at)
            yield tag >> 3, value
        elif tag & 7 == BYTES:
            length, at = read_varint(data, at)
            yield tag >> 3, data[at : at + length]
            at += length
        else:
            raise ValueError(f"protobuf wire type {tag & 7}, which etcd's answers here do not use")


def put_request(key: bytes, value: bytes) -> bytes:
    """PutRequest: key, value."""
    return bytes_field(1, key) + bytes_field(2, value)


def range_request(key: bytes, *, serializable: bool) -> bytes:
    """RangeRequest for one key. If it is serializable, the member answers from its own copy."""
    return bytes_field(1, key) + (b"\x38\x01" if serializable else b"")


def number_field(number: int, value: int) -> bytes:
    return varint(number << 3 | VARINT) + varint(value)


def txn_request(
    puts: list[bytes], unchanged: Iterable[tuple[bytes, int]] = (), otherwise: Iterable[bytes] = ()
) -> bytes:
    """TxnRequest that puts values if all these keys still have these mod revisions (0: absent). If they don't, it
    runs the RangeRequests in `otherwise`."""
    compares = [number_field(2, 2) + bytes_field(3, key) + number_field(6, revision) for key, revision in unchanged]
    conditions = [bytes_field(1, each) for each in compares]
    success = [bytes_field(2, bytes_field(2, put)) for put in puts]
    failure = [bytes_field(3, bytes_field(1, each)) for each in otherwise]
    return b"".join(conditions + success + failure)


def version_below(key: bytes, bound: int) -> bytes:
    """The field of a TxnRequest with the condition that a key has been written fewer times than this."""
    return bytes_field(1, number_field(1, 2) + bytes_field(3, key) + number_field(4, bound))


def read_request(ranges: list[bytes]) -> bytes:
    """TxnRequest that only reads, with several RangeRequests at the same revision."""
    return b"".join(bytes_field(2, bytes_field(1, each)) for each in ranges)


def parts(data: bytes, wanted: int) -> list[bytes]:
    """Return the values of all fields with this number that are bytes."""
    return [value for number, value in fields(data) if number == wanted and isinstance(value, bytes)]


def number_of(data: bytes, wanted: int) -> int:
    """Return the integer in the field with this number, or 0 if there is none."""
    return next((value for number, value in fields(data) if number == wanted and isinstance(value, int)), 0)


def revision_of(response: bytes) -> int:
    """Return the revision of the store, which is in the header of every response."""
    (header,) = parts(response, 1)
    return number_of(header, 3)


def succeeded(txn_response: bytes) -> bool:
    """Whether the conditions of a TxnRequest held."""
    return bool(number_of(txn_response, 2))


def read_values(txn_response: bytes) -> list[tuple[bytes | None, int]]:
    """Return the value and the mod revision of each key that a transaction read, or None and 0 if it is absent."""
    found: list[tuple[bytes | None, int]] = []
    for response in parts(txn_response, 3):
        (range_response,) = parts(response, 1)
        pairs = parts(range_response, 2)
        found.append((next(iter(parts(pairs[0], 5)), b""), number_of(pairs[0], 3)) if pairs else (None, 0))
    return found


def lease_grant_request(seconds: int) -> bytes:
    """LeaseGrantRequest: TTL; etcd chooses the id."""
    return number_field(1, seconds)


def lock_request(name: bytes, lease: int) -> bytes:
    """LockRequest: name, lease."""
    return bytes_field(1, name) + number_field(2, lease)


def unlock_request(key: bytes) -> bytes:
    """UnlockRequest: the key, which is the second field of the LockResponse."""
    return bytes_field(1, key)


def watch_request(key: bytes) -> bytes:
    """WatchRequest that creates a watch of one key."""
    return bytes_field(1, bytes_field(1, key))


def watched_values(watch_response: bytes) -> list[bytes]:
    """Return the values that were put, according to a WatchResponse."""
    events = [event for number, event in fields(watch_response) if number == 11 and isinstance(event, bytes)]
    pairs = [pair for event in events for number, pair in fields(event) if number == 2 and isinstance(pair, bytes)]
    return [value for pair in pairs for number, value in fields(pair) if number == 5 and isinstance(value, bytes)]


def value_of(range_response: bytes) -> bytes | None:
    """Return the value in a RangeResponse, or None if the key is absent."""
    for number, pair in fields(range_response):
        if number == 2 and isinstance(pair, bytes):
            return next((value for field, value in fields(pair) if field == 5 and isinstance(value, bytes)), b"")
    return None


def member_and_leader(status_response: bytes) -> tuple[int, int, int]:
    """Return the id of the member that sent this StatusResponse, the id of its leader (0: none), and its term."""
    member = 0
    leader = 0
    term = 0
    for number, value in fields(status_response):
        if number == 1 and isinstance(value, bytes):
            member = next((each for field, each in fields(value) if field == 2 and isinstance(each, int)), 0)
        elif number == 4 and isinstance(value, int):
            leader = value
        elif number == 6 and isinstance(value, int):
            term = value
    return member, leader, term
