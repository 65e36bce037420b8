"""`Traits`: facts about each kind of operation, for code that checks, counts or displays operations."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from replidict.fsm.access.rights import Touch
from replidict.fsm.access.work import PLAIN_WORK


@dataclass(frozen=True, kw_only=True, slots=True)
class Traits:
    """What one kind of operation touches, opens and costs, apart from the operations that it contains.

    The state machine checks a token's operations by their traits. So changing those of a released operation can make
    the members of a cluster diverge.
    """

    level: int
    """The feature level that the cluster must have reached before the operation is proposed."""

    words: str
    """How `replidict inspect` shows the operation: a format string whose placeholders are its fields."""

    touches: Callable[[Any], Iterable[Touch]]
    """Returns the keys, queues, streams and locks for which a token needs the rights. See the module `touches`."""

    uses: tuple[Literal["session", "lease", "leases", "request"], ...] = ()
    """The fields that hold the ids of sessions, leases and requests. A token may use only its own. A request is for
    the lock that the operation touches, or else for a job."""

    opens: tuple[Literal["lease", "request", "series"], ...] = ()
    """What the operation may create: its `lease`, its `request`, or the queues and streams that it touches. A token may
    have only so many of each, and a partial copy is sent the state of its leases and requests."""

    is_write: bool = True
    """Whether the operation is a program's change to keys, jobs or tokens, which `fail_next` can make fail. False if it
    only manages sessions, leases, locks or attempts at jobs."""

    values: Callable[[Any], Sequence[bytes]] = lambda op: ()
    """Returns the encoded values in the operation's fields, which a node checks for a token."""

    stores_error: bool = False
    """Whether the operation stores its `error` with a job. A full dict shortens the text."""

    work: int | Callable[[Any], int] = PLAIN_WORK
    """How long the operation may take (see the module `work`). A number is a minimum: the count of the operation's
    named keys is used if that is higher."""
