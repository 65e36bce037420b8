"""Queries: the reads that a process sends to its node if it doesn't have the keys. Keys include the prefix of their
sub-dict.

`calls.answers` answers them. Each docstring here names the fields of `effects.Answer` that hold the result.
"""

import msgspec

from replidict.fsm.key_range import KeyRange
from replidict.fsm.queues import JobState


def pack_text(text: str) -> bytes:
    """Encode a prefix or a str key. Unlike a str in a message, it may contain lone surrogates."""
    return str.encode(text, "utf-8", "surrogatepass")


def unpack_text(data: bytes) -> str:
    """Reverse `pack_text`."""
    return data.decode("utf-8", "surrogatepass")


class _Query(msgspec.Struct, frozen=True, array_like=True):
    """The base class of all queries."""


class Expected(msgspec.Struct, frozen=True, array_like=True):
    """What a transaction has read, as in `TransactUnder`. The ranges are always checked."""

    checks: list[tuple[bytes, int | None]]
    whole: int | None = None
    ranges: list[tuple[KeyRange, int, int]] = []


class Find(_Query, frozen=True, tag=1):
    """Look up encoded keys. `rows` has those that exist, `count` is the number of all keys, and `changed` says what
    differs from `expected`, as for a transaction. All are from exactly `revision`."""

    keys: list[bytes]
    expected: Expected | None = None


class Pairs(_Query, frozen=True, tag=2):
    """Read the str keys with a prefix, as `scan` does, or all keys if `prefix` is None. Without a limit, `rows` are in
    no particular order, and from exactly `revision`. Without `values`, their values are empty."""

    prefix: bytes | None
    after: bytes | None = None
    limit: int | None = None
    reverse: bool = False
    values: bool = True


class Count(_Query, frozen=True, tag=3):
    """Count the str keys with a prefix: `count`."""

    prefix: bytes


class Last(_Query, frozen=True, tag=4):
    """Find the key that was inserted last, among those with a prefix or, if that is empty, among all: `rows`."""

    prefix: bytes


class Holders(_Query, frozen=True, tag=5):
    """List the `holders` of one lock, or of all locks if `name` is None."""

    name: str | None


class ReadEntries(_Query, frozen=True, tag=6):
    """Read up to `limit` entries of a stream or queue whose numbers are greater than `after`: `rows`. `position` is
    where they begin, `count` is the number of the newest entry, and `series` the numbering."""

    prefix: str
    after: int = 0
    limit: int | None = 0
    since: int | None = None
    """A revision. If given, this replaces `after` with the number of the last entry at that revision."""
    values: bool = True


class CountEntries(_Query, frozen=True, tag=7):
    """Count the entries of a stream: `count`."""

    prefix: str


class CountJobs(_Query, frozen=True, tag=8):
    """Count the jobs in each state, for one queue or, with `nested`, for all under this prefix: `job_counts`,
    by what follows the prefix."""

    prefix: bytes
    nested: bool = False


class Jobs(_Query, frozen=True, tag=9):
    """Read the jobs of a queue, as `Queue.scan` does: `rows`, each with its `job`."""

    prefix: str
    state: JobState | None
    after: int
    limit: int | None
    values: bool = True


class Tokens(_Query, frozen=True, tag=10):
    """List the valid access `tokens`, or only the one with this id."""

    token_id: str | None = None


class Quotas(_Query, frozen=True, tag=104):
    """List the `quotas`, sorted by prefix."""

    under: bytes = b""
    """Only the quotas with this prefix are wanted."""


class SumUsage(_Query, frozen=True, tag=112):
    """Add up the keys under a prefix by their next "/": `rows`, whose values `local_copy.usage.groups_in` decodes."""

    prefix: bytes
    limit: int | None = None
    """How many of the largest groups are wanted, or None for all."""


Query = (
    Find | Pairs | Count | Last | Holders | ReadEntries | CountEntries | CountJobs | Jobs | Tokens | Quotas | SumUsage
)


def check_texts(query: Query) -> None:
    """Raise `ValueError` if a field of a query should come from `pack_text`, and does not."""
    for field in msgspec.structs.astuple(query):
        if type(field) is bytes:
            unpack_text(field)


NOTHING_BUT_ORDER = Find([])
"""A query whose answer only shows that the node has handled all earlier messages."""

encode_query = msgspec.msgpack.Encoder().encode
decode_query = msgspec.msgpack.Decoder(Query).decode
