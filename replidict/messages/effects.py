"""Effects: what a node sends instead of the log to a process that copies only some keys (`copy=`).

An *update* is a series of effects that ends with `Progress`. It describes the node's state at one log index, and the
process applies it as a whole. A large update is spread over several messages.
"""

from collections.abc import Hashable
from typing import Any

import msgspec

from replidict.fsm.access.tokens import TokenRecord
from replidict.fsm.locks import Ticket
from replidict.fsm.numbering import NOTHING_DROPPED, Dropped
from replidict.fsm.outcomes import Item, KeyChange
from replidict.fsm.queues import JobRecord, Series


class SentItem(Item, frozen=True, gc=False):
    """An item in a message, whose key is always encoded."""

    stored_key: bytes = msgspec.field(name="key")


class Row(SentItem, frozen=True, gc=False, array_like=True, tag=1):
    """A key and its value. In an update, it is a copied key that was stored."""

    deadline: int | None = None
    """When the key expires, on the cluster's clock, or None."""
    lease: int | None = None
    """The lease with which the key expires. In an answer, it is 0 for any lease, and `deadline` accounts for that."""
    job: JobRecord | None = None
    """The job that the key belongs to, if that was asked for."""
    wall_ms: int = 0
    """The key's wall-clock deadline as a Unix time in milliseconds, or 0."""
    own_deadline: int | None = None
    """If the key has a lease, the end of its own ttl, or None."""


class WatchEvent(KeyChange, frozen=True, gc=False, array_like=True, tag=2):
    """A change for the watch with this number."""

    stored_key: bytes
    watch: int = 0


class _Effect(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The base class of the other effects."""


class Removed(_Effect, frozen=True, tag=3):
    """A copied key was removed."""

    key: bytes


class Watching(_Effect, frozen=True, tag=4):
    """From this update on, the node sends all changes for a watch."""

    watch: int
    oldest: int | None = None
    """If earlier changes are missing: the revision after which the node's history begins. Otherwise None."""


class LeaseState(_Effect, frozen=True, tag=5):
    """A lease of the process, or of a copied key. `deadline` is None if it has ended."""

    lease: int
    deadline: int | None


class GivenJob(_Effect, frozen=True):
    """A job, as it was when its request was granted."""

    number: int
    key: str
    item: SentItem
    attempts: int


class Standing(_Effect, frozen=True, tag=6):
    """The state of a request for a lock or a job. If all fields have their defaults, the cluster has no such
    request."""

    request: int
    token: int | None = None
    """The token, if the request is granted. A job's token is the number of its request."""
    waits: bool = False
    reserved: bool = False
    """Whether a job is reserved for the request, which waits until `StartJob` is applied."""
    job: GivenJob | None = None
    taken_away: str | None = None
    """Why the cluster has taken the job from a request whose lease was open, or None."""


class SessionOutcome(_Effect, frozen=True, tag=7):
    """The outcome of the process's `OpenSession`."""

    nonce: bytes
    session: int


class BatchOutcome(_Effect, frozen=True, tag=8):
    """The outcome of one of the process's batches: the results, or the name of a `Refusal`."""

    session: int
    sequence: int
    results: list[Any] | str


type Holder = tuple[str, Ticket, int]
"""The name of a lock, one of its holders, and how many requests wait for it."""


class Answer(_Effect, frozen=True, tag=9):
    """The answer to a query. Each kind of query says which fields it fills."""

    number: int = 0
    revision: int = 0
    rows: list[Row] = []
    count: int = 0
    changed: list[bytes] | None = None
    series: Series | None = None
    position: int = 0
    job_counts: dict[str, tuple[int, int, int, int]] = {}
    holders: list[Holder] = []
    error: tuple[str, str, list[int]] | None = None
    """The error that the query has raised, as `failures.pack` describes it, or None."""
    tokens: list[TokenRecord] = []
    quotas: list[tuple[str, int, bool, int, int]] = []
    """The fields of each `Quota`."""
    dropped: Dropped = NOTHING_DROPPED


class Page(_Effect, frozen=True, tag=10):
    """Some rows of the `Answer` with this number, which follows. A page doesn't belong to any update."""

    number: int
    rows: list[Row]


class Progress(_Effect, frozen=True, tag=11):
    """Ends an update, and has the node's index, revision and counters from when the update began."""

    index: int
    revision: int
    clock: int
    """The replicated clock, in milliseconds."""
    counts: tuple[int, int, int, int, int, int]
    """The fields `keys`, `leases`, `locks`, `waiting`, `expired` and `dict_bytes` of the status."""
    destroyed: int
    """A number that changes whenever a queue or stream is destroyed."""
    transact_locks: list[str]
    """The locks for which transactions are queueing."""
    is_whole: bool
    """Whether the update has all copied keys, and so replaces the copy."""
    system_rows: dict[str, bytes] | None
    """The rows that `StateMachine.use_settings` needs, or None if they have not changed."""


Effect = (
    Row
    | WatchEvent
    | Removed
    | Watching
    | LeaseState
    | Standing
    | SessionOutcome
    | BatchOutcome
    | Answer
    | Page
    | Progress
)

encode_effects = msgspec.msgpack.Encoder().encode
decode_effects = msgspec.msgpack.Decoder(list[Effect]).decode


def is_under(key: Hashable, prefixes: tuple[str, ...]) -> bool:
    """Whether a process that copies these prefixes has a key. With "", it also has the keys that are not str."""
    return key.startswith(prefixes) if type(key) is str else "" in prefixes
