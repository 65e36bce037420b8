"""The methods of `ReplicatedDict` for leases, locks, leaders and expiring keys.

Also contains the classes `Lease` and `Leadership`, which some of these methods return.
"""

from __future__ import annotations

import inspect
import logging
import threading
from collections.abc import Callable, Generator, Mapping
from typing import Any, Self, TypedDict, TypeVar, get_type_hints

from replidict.api.internals import Internals, K, Unpicklable, V
from replidict.api.locks import (
    Held,
    Lock,
    Semaphore,
    Wakeup,
    give_back,
    is_held,
    make_waits,
    obtain,
    wanted_lock,
    wanted_permit,
)
from replidict.errors import ClosedError, NotCommitted, ReplidictError, brief, raise_copy, waits_for_itself
from replidict.machine.outcomes import Item
from replidict.node.arguments import check_has_run, check_iterates_nothing, check_plain, check_takes, text_of, ttl_of
from replidict.node.calls import rounded
from replidict.node.coordination import HeldLease, Wanted, milliseconds
from replidict.node.local_node import LocalNode
from replidict.node.operations import PLAIN, Modifiers
from replidict.node.proposals import result_of
from replidict.node.reads import with_deadline
from replidict.status import LockInfo
from replidict.threads import Latch, in_node_thread

# -- lease ------------------------------------------------------------------------------------------------------------
#
# `Lease`: keys that are attached to a lease are deleted when the lease ends, as in etcd.


class GrantedLease(Unpicklable):
    """The base class of `Lease` and of its asyncio counterpart."""

    _instead = "open the directory there with share=True, and call lease() there"

    def __init__(self, d: Internals[Any, Any], held: HeldLease) -> None:
        self._leases, self._held, self._timeout = d._host.node.leases, held, d._timeout
        self._dict: object = d
        """A reference that keeps the dict open until the lease is revoked."""

    @property
    def id(self) -> int:
        """A random number that identifies the lease in the cluster."""
        return self._held.id

    @property
    def ttl(self) -> float:
        """How long the lease lasts without a renewal, in seconds."""
        return self._held.ttl

    @property
    def remaining(self) -> float:
        """How many more seconds the lease lasts if it is not renewed again. Never negative."""
        return self._leases.remaining(self._held)

    @property
    def lost(self) -> threading.Event:
        """An event that is set when the lease has ended or may have ended.

        If the cluster can't be reached, the event is set before the lease expires. If the node's disk stalls, the event
        may be up to half a second late.
        """
        return self._held.lost

    def check(self) -> None:
        """Raise `LeaseLost` unless the lease is known to still be valid on every node.

        Raises:
            LeaseLost: The lease has ended, or may have ended.

        Example:
            >>> with d.lease(ttl=5) as lease:
            ...     lease.check()
            >>> lease.check()
            Traceback (most recent call last):
            replidict.errors.LeaseLost: ...
        """
        self._leases.check(self._held)

    def __repr__(self) -> str:
        state = "lost" if self.lost.is_set() else f"{self.remaining:.3g} s left"
        return f"<{type(self).__name__} {self.id}, ttl {self.ttl:g} s, {state}>"


class Lease(GrantedLease):
    """A lease. It ends when this process stops renewing it, and the keys attached to it are then deleted.

    The node's own thread renews the lease whenever a third of its ttl has passed. The lease ends when `revoke` is
    called, at the end of its `with` block, when the dict is closed, or `ttl` seconds after the last renewal that
    reached a majority. A child process that `os.fork` creates does not inherit the lease. See `ReplicatedDict.lease`.

    Example:
        >>> with d.lease(ttl=5) as lease:
        ...     d.set("workers/7", "10.0.0.7:8000", lease=lease)
        ...     lease.lost.is_set()
        1
        False
    """

    def revoke(self) -> None:
        """End the lease now, and delete its keys as one change. Does nothing if the lease has already ended.

        `lost` is set at once. The call then waits until the keys are deleted, up to the dict's timeout. If no majority
        can be reached in that time, the keys are deleted later: when a majority can be reached again, or when the lease
        expires. In the node's thread, where finalizers may run, the call does not wait.

        Example:
            >>> lease = d.lease()
            >>> lease.revoke()
            >>> lease.lost.is_set()
            True
        """
        done = Latch()
        self._leases.revoke(self._held, "it was revoked", done.set)
        if not in_node_thread():
            done.wait(self._timeout)
        self._dict = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.revoke()


def lease_steps(
    node: LocalNode, ttl: float, seconds: float, ring: Callable[[], object]
) -> Generator[float | None, bool, HeldLease]:
    """Request a lease, and wait up to `seconds` until it is granted. Threads and coroutines run this generator like
    `acquire_steps`."""
    if node.failure is not None:
        raise_copy(node.failure)
    held, write = node.leases.ask(ttl, ring)
    try:
        if not (yield seconds):
            raise NotCommitted(f"no majority granted a lease within {rounded(seconds)} s")
        result_of(write)
    except BaseException:
        node.leases.revoke(held, "nobody waited for it")
        raise
    return held


# -- leadership -------------------------------------------------------------------------------------------------------
#
# `Leadership`: runs a function while this process holds a lock, so that only one process of the cluster runs it at a
# time.


logger = logging.getLogger(__name__)

SHORTEST_PAUSE, LONGEST_PAUSE = 0.1, 30.0
"""The minimum and maximum backoff after a leader's work function fails, in seconds. The backoff doubles with each
failure. The actual wait is the backoff times a random factor between 1 and 2."""


def next_pause(last: float, led: float) -> float:
    """Return the backoff after a leader's work function fails, in seconds. `last` is the previous backoff, or 0 if
    there was none. `led` is how long the function ran before it failed.

    If it ran for longer than `LONGEST_PAUSE`, the backoff is reset to `SHORTEST_PAUSE`.
    """
    return SHORTEST_PAUSE if led > LONGEST_PAUSE else min(max(2 * last, SHORTEST_PAUSE), LONGEST_PAUSE)


class Leadership(Unpicklable):
    """A candidate for leadership. It waits for a lock, and runs `work(held)` in a thread while it holds the lock.

    - If the lock is lost, `held.lost` is set. `work` must then return, and the candidate waits for the lock again.
    - If `work` returns while the lock is held, the lock is released and the candidate stops.
    - If `work` raises an error, the error is logged and stored in `error`, and the lock is released. The candidate then
      retries: immediately if the lock was lost, otherwise with increasing backoff. `SystemExit` stops the candidate.

    Created by `ReplicatedDict.run_as_leader`.

    Attributes:
        error: The most recent error, whether `work` raised it or it stopped this candidate. None if there was none.

    Example:
        >>> candidate = d.run_as_leader("scheduler", lambda held: held.lost.wait())
        >>> candidate.stop()
        >>> candidate.is_leader
        False
    """

    _instead = "open the directory there with share=True, and call run_as_leader() there"

    def __init__(self, d: Internals[Any, Any], wanted: Wanted, work: Callable[[Held], object]) -> None:
        self._node, self._wanted, self._work, self._timeout = d._host.node, wanted, work, d._timeout
        self._dict: object = d  # keeps the dict open until this candidate has stopped
        self._wakeup = Wakeup()
        self._stopping, self._ended = Latch(), Latch()
        self._held: Held | None = None
        self.error: Exception | None = None
        """The most recent error, whether `work` raised it or it stopped this candidate. None if there was none."""
        self._thread = threading.Thread(target=self._run, name=f"candidate {wanted.name}", daemon=True)
        self._thread.start()

    @property
    def is_leader(self) -> bool:
        """Whether this candidate is the leader. This is False as soon as another process may have the lock."""
        return is_held(self._held)

    def stop(self) -> None:
        """Stop this candidate: set `held.lost`, wait for `work` to return, and release the lock.

        If `work` is still running after the dict's timeout, the `held.on_lost` callbacks are called and the lock is
        released anyway. Thread-safe and idempotent.
        """
        self._stopping.set()
        self._wakeup.end()
        held = self._held
        if held is not None:
            self._node.locks.end_work(held._request)
        if threading.get_ident() == self._thread.ident or in_node_thread():
            return
        if not self._thread.is_alive():
            return  # the thread has ended, or this is a forked child, which has only the thread that called `fork`
        if not self._ended.wait(self._timeout) and held is not None:
            self._node.locks.abandon_work(held._request)

    def _run(self) -> None:
        try:
            self._stand()
        finally:
            self._dict = None  # before setting `_ended`, so that the dict is no longer kept open when `stop` returns
            self._ended.set()

    def _stand(self) -> None:
        pause = 0.0
        while not self._stopping.is_set:
            try:
                held = obtain(self._node, self._dict, self._wanted, None, wakeup=self._wakeup)
            except ClosedError:
                return
            except ReplidictError as error:
                if self._node.failure is None:
                    self.error = error
                    logger.exception("this candidate for the leadership of %r has ended", self._wanted.name)
                return
            if held is None:
                return
            began = self._node.clock()
            failed = self._lead(held)
            if failed is None:
                return
            pause = next_pause(pause, self._node.clock() - began) if failed else 0.0
            self._stopping.wait(pause * self._node.engine.rng.uniform(1, 2))

    def _lead(self, held: Held) -> bool | None:
        """Run `work` once. Returns True if it failed, False if the lock was lost, or None if it finished, in which case
        the candidate stops."""
        self._held = held
        failed: bool | None = None
        try:
            if not self._stopping.is_set:
                result = self._work(held)
                check_has_run(result, "run_as_leader", "use `d.aio.run_as_leader(...)`")
                check_iterates_nothing(result, "run_as_leader")
        except Exception as error:
            self.error, failed = error, True
            logger.exception("the work of the leader of %r failed", self._wanted.name)
        finally:
            self._held = None
            if held.lost.is_set():
                failed = False
            try:
                give_back(held, self._timeout)
            except ReplidictError:
                failed = False  # the lock was lost, so this does not count as a failure
        return failed

    def __repr__(self) -> str:
        state = "leads" if self.is_leader else "over" if self._ended.is_set else "stands"
        return f"<{type(self).__name__} {self._wanted.name!r}, {state}>"


# -- coordination -----------------------------------------------------------------------------------------------------
#
# The methods of `ReplicatedDict` for leases, locks, leaders and expiring keys.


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
