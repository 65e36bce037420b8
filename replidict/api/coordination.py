"""The methods of `ReplicatedDict` for leases, locks, leaders and expiring keys."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any, TypedDict, TypeVar, get_type_hints

from replidict.api.internals import Internals, K, V
from replidict.api.leadership import Leadership
from replidict.api.leases import GrantedLease, Lease, lease_steps
from replidict.api.locks import (
    Held,
    Lock,
    Semaphore,
    Wakeup,
    make_waits,
    wanted_lock,
    wanted_permit,
)
from replidict.errors import NotCommitted, brief, raise_copy, waits_for_itself
from replidict.machine.outcomes import Item
from replidict.node.arguments import check_plain, check_takes, text_of, ttl_of
from replidict.node.key_ranges import with_deadline
from replidict.node.leases import milliseconds
from replidict.node.local_node import LocalNode
from replidict.node.operations import PLAIN, Modifiers
from replidict.status import LockInfo
from replidict.threads import in_node_thread


class Coordination(Internals[K, V]):
    """Mixin that adds the methods for leases, locks, leaders and expiring keys to `ReplicatedDict`."""

    # -- keys that expire ---------------------------------------------------------------------------------------------

    def expire(self, key: object, ttl: float | None, *, timeout: float | None = None) -> bool:
        """Set the time to live of a key, or make the key permanent. The key's value and revision do not change.

        Args:
            key: The key.
            ttl: Seconds from now until the key expires. None removes the expiry and detaches the key from its lease.
            timeout: Seconds to wait for a majority, or None for the dict's timeout.

        Returns:
            Whether the key is present.

        Raises:
            ValueError: `ttl` is not a positive number.
            NotCommitted, OutcomeUnknown, EncodingError, ClosedError, StorageError: As for `set`.

        Example:
            >>> d["session"] = "alice"
            >>> d.expire("session", 60), d.expire("missing", 60)
            (True, False)
        """
        return self._run(self._operations.expire(key, ttl, self._seconds(timeout)))

    def ttl(self, key: object) -> float | None:
        """Return the seconds until a key expires, according to this node's copy, or None if the key is permanent.

        A key that is attached to a lease expires with the lease. When a key's time is up, the key stays in this node's
        copy until the leader confirms that it has expired, because another process may have extended its ttl. Until
        then, this method returns 0.

        Args:
            key: The key.

        Returns:
            The number of seconds, which may be up to two milliseconds more than the ttl that was set. None if the key
            is permanent.

        Raises:
            KeyError: The key is absent.
            ClosedError, StorageError: The node has stopped.

        Example:
            >>> d.set("session", "alice", ttl=60)
            1
            >>> 0 < d.ttl("session") <= 61
            True
        """
        item, ttl = self._with_ttl(key)
        if item is None:
            raise KeyError(key)
        return ttl

    def _with_ttl(self, key: object) -> tuple[Item | None, float | None]:
        """Return the item of a key and the seconds until the key expires. The item is None if the key is absent. The
        number of seconds is None if the key doesn't expire."""
        node = self._host.node
        item, deadline = with_deadline(node.machine, self._machine.find, key)
        return item, None if deadline is None else max((deadline - node.cluster_clock.now()) / 1000, 0.0)

    def lease(self, ttl: float = 10.0) -> Lease:
        """Request a lease. The node's own thread renews it until it is revoked or this process ends.

        Args:
            ttl: How long the lease lasts without a renewal, in seconds.

        Returns:
            A `Lease`. In a `with` statement, it is revoked at the end of the block.

        Raises:
            ValueError: `ttl` is not a positive number.
            NotCommitted: No majority granted the lease within the dict's timeout.
            ClosedError, StorageError: The node has stopped.

        Example:
            >>> with d.lease(ttl=5) as lease:
            ...     d.set("workers/7", "10.0.0.7:8000", lease=lease)
            1
            >>> "workers/7" in d
            False
        """
        seconds, node, wakeup = ttl_of(ttl), self._host.node, Wakeup()
        if in_node_thread():
            raise waits_for_itself(NotCommitted, "no lease was requested")
        return Lease(self, make_waits(node, lease_steps(node, seconds, self._timeout, wakeup.ring), wakeup))

    # -- locks --------------------------------------------------------------------------------------------------------

    def lock(self, name: str, *, ttl: float = 10.0, shared: bool = False, info: str = "") -> Lock:
        """Create a lock that only one process of the cluster can hold at a time. This does not acquire the lock.

        Args:
            name: The name of the lock. Locks of the same name exclude each other.
            ttl: Seconds after which others may acquire the lock if its holder has died or can't reach a majority.
            shared: Whether to acquire a shared lock. Several processes can hold the lock at the same time if all of
                them pass `shared=True`.
            info: A description of the holder, which `locks` returns.

        Returns:
            A `Lock`. Use it in a `with` block, or call `acquire` and `release`, as with `threading.Lock`. Keep a
            reference to it while you hold the lock: the lock is released if the object is garbage-collected.

        Raises:
            ValueError: An argument is invalid.

        Example:
            >>> with d.lock("report") as held:
            ...     d.set("report", "ready", fence=held)
            1
        """
        return Lock(self, wanted_lock(name, ttl, shared, info))

    def semaphore(self, name: str, permits: int, *, ttl: float = 10.0, info: str = "") -> Semaphore:
        """Create a semaphore whose permits are shared by the whole cluster. This does not acquire a permit.

        Args:
            name: The name of the semaphore in the cluster.
            permits: The number of permits. It must be the same in all calls with this name.
            ttl: Seconds after which others may acquire a permit if its holder has died or can't reach a majority.
            info: A description of the holder, which `locks` returns.

        Returns:
            A `Semaphore`, with the methods of `threading.BoundedSemaphore`.

        Raises:
            ValueError: An argument is invalid.

        Example:
            >>> with d.semaphore("downloads", permits=3) as held:
            ...     held.name
            'downloads'
        """
        return Semaphore(self, wanted_permit(name, permits, ttl, info))

    def locks(self) -> tuple[LockInfo, ...]:
        """Return the holders of all locks and permits, sorted by name and token, according to this node's copy.

        To be sure that the result is current, call `barrier` first.

        Raises:
            ClosedError, StorageError: The node has stopped.

        Example:
            >>> with d.lock("report", info="nightly"):
            ...     [(each.name, each.info) for each in d.locks()]
            [('report', 'nightly')]
        """
        return self._host.node.lock_infos()

    def break_lock(self, name: str, *, token: int) -> bool:
        """Take a lock away from its holder. The holder's `held.lost` is set, and its writes with `fence=held` fail.

        Args:
            name: The name of the lock.
            token: The holder's fencing token, as returned by `locks`. If nobody holds the lock with this token any
                more, nothing happens.

        Returns:
            Whether the lock was held with this token.

        Raises:
            ValueError: An argument is invalid.
            NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `set`.

        Example:
            >>> lock = d.lock("report")
            >>> lock.acquire()
            True
            >>> d.break_lock("report", token=lock.held.token), d.locks()
            (True, ())
        """
        return self._run(self._operations.break_lock(name, token, self._timeout))

    # -- leaders ------------------------------------------------------------------------------------------------------

    def run_as_leader(
        self, name: str, work: Callable[[Held], object], *, ttl: float = 10.0, info: str = ""
    ) -> Leadership:
        """Run a function in a thread while this process is the leader. Only one process is the leader at a time.

        Each process that calls this method is a candidate for the leadership of `name`. If the leader dies or can't
        reach a majority, another candidate takes over after at most `ttl` seconds.

        Args:
            name: The name of the lock that the leader holds.
            work: The function. Its only argument, `held`, is a `Held` object that represents the lock. The function may
                run indefinitely, but must return soon after `held.lost` is set. It should write with `fence=held`.
            ttl: Seconds after which another candidate takes over if this process has died or can't reach a majority.
            info: A description of this candidate, which `locks` and `leader` return.

        Returns:
            A `Leadership`, with `is_leader`, `error` and `stop`.

        Raises:
            ValueError: An argument is invalid.
            TypeError: `work` does not accept one argument, or is a coroutine function or a generator function.
            ClosedError, StorageError: The node has stopped.

        Example:
            >>> def work(held):
            ...     d.set("leader's word", held.name, fence=held)
            ...     held.lost.wait()
            >>> with d.watch("leader's word") as watch:
            ...     candidate = d.run_as_leader("scheduler", work)
            ...     watch.next(timeout=10).events[0].value
            'scheduler'
            >>> candidate.stop()
        """
        check_plain(work, "run_as_leader", "use `d.aio.run_as_leader(...)`")
        check_takes(work, "run_as_leader", "held")
        if self._host.node.failure is not None:
            raise_copy(self._host.node.failure)
        return Leadership(self, wanted_lock(name, ttl, False, info), work)

    def leader(self, name: str) -> LockInfo | None:
        """Return the leader of `name` according to this node's copy, or None if there is none.

        Args:
            name: The name that was given to `run_as_leader`.

        Raises:
            ValueError: `name` is not a valid lock name.
            ClosedError, StorageError: The node has stopped.

        Example:
            >>> d.leader("scheduler") is None
            True
        """
        return next(iter(self._host.node.lock_infos(text_of(name, "name", 1))), None)


# -- write options ----------------------------------------------------------------------------------------------------
#
# The options that writes accept: `ttl`, `lease`, `fence` and `timeout`.


class StoreOptions(TypedDict, total=False):
    """The options of a write in a transaction."""

    ttl: float | None
    lease: GrantedLease | None


class SubmitOptions(StoreOptions, total=False):
    """The options of `submit`, which does not block."""

    fence: Held | None


class WriteOptions(SubmitOptions, total=False):
    """The options of all other writes."""

    timeout: float | None


Method = TypeVar("Method", bound=Callable[..., Any])


def with_options(kind: type[Any]) -> Callable[[Method], Method]:
    """Make `help` and editors show `**options` as separate arguments, one per field of the `TypedDict` `kind`."""

    def showing(method: Method) -> Method:
        own = inspect.signature(method)
        shown = [each for each in own.parameters.values() if each.kind is not each.VAR_KEYWORD]
        for name, annotation in get_type_hints(kind).items():
            shown.append(inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation))
        method.__signature__ = own.replace(parameters=shown)  # type: ignore[attr-defined]
        return method

    return showing


def modifiers_of(
    d: Internals[Any, Any] | None, options: Mapping[str, Any], kind: type[Any] = WriteOptions
) -> Modifiers:
    """Validate the options of a write, and return them as `Modifiers`. `d` is the target dict, which is needed only
    for `fence`. Raises `ValueError` if an option is invalid, or `TypeError` if `kind` has no such option."""
    if not kind.__optional_keys__.issuperset(options):
        [unknown, *_] = options.keys() - kind.__optional_keys__
        raise TypeError(
            f"there is no argument {unknown}=: ttl= is the number of seconds until the key expires, lease= a lease "
            "that it ends with, fence= a lock that must be held, and timeout= how long to wait for a majority"
        )
    ttl, lease, fence = options.get("ttl"), options.get("lease"), options.get("fence")
    if ttl is None and lease is None and fence is None:
        return PLAIN
    if lease is not None and not isinstance(lease, GrantedLease):
        missing = ", awaited or entered by `async with`" if hasattr(lease, "__await__") else ""
        raise ValueError(f"lease={brief(lease)}: must be the result of lease(){missing}")
    ttl_ms = None if ttl is None else milliseconds(ttl_of(ttl))
    token = None if fence is None or d is None else fence_of(fence, d._host.node)
    return Modifiers(ttl_ms, None if lease is None else lease.id, token)


def checked(d: Internals[Any, Any], options: Mapping[str, Any]) -> tuple[Modifiers, float]:
    """Validate the options of a write, and return its `Modifiers` and its timeout in seconds."""
    return modifiers_of(d, options) if options else PLAIN, d._seconds(options.get("timeout"))


def fence_of(fence: Held | None, node: LocalNode) -> tuple[str, int] | None:
    """Return the name and token of the lock `fence`, or None if `fence` is None. `node` is the target dict's node.
    Raises `ValueError` if `fence` is not a `Held`, or belongs to another dict."""
    if fence is None:
        return None
    if not isinstance(fence, Held):
        raise ValueError(f"fence={brief(fence)}: must be a lock that is held: `with d.lock(...) as held`")
    if fence._node is not node:
        theirs, ours = fence._node.status(), node.status()
        # All dicts without a network have the same cluster id.
        if theirs.cluster_id != ours.cluster_id or (ours.address is None and theirs.node_id != ours.node_id):
            raise ValueError(f"fence={brief(fence)}: this lock belongs to another dict")
    return fence.name, fence.token
