"""A driver for tooz, OpenStack's coordination library: `get_coordinator("replidict:///DIRECTORY", member_id)`.

Rules:

1. Each coordinator opens its own `ReplicatedDict`. By default, all coordinators on a machine that use the same
   directory share one node.
2. Each group membership is stored as a key that is attached to the coordinator's lease, so it is deleted when the
   coordinator stops or its process dies.
3. Each read begins with a `barrier`, so it includes every write that any coordinator completed before.
4. Each tooz lock, and the leadership of each group, is a `replidict.Lock`.
5. If a connected dict has stopped, the next call connects again. Locks are lost then, and `heartbeat` restores the
   memberships.
"""

import concurrent.futures
import functools
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, override
from urllib.parse import parse_qs, quote, unquote_to_bytes

import tooz
from tooz import coordination, locking, utils
from tooz.coordination import Characteristics, CoordAsyncResult, CoordinatorResult

from replidict import (
    EncodingError,
    Lease,
    LeaseLost,
    Lock,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    ReadTimeout,
    ReplicatedDict,
    ReplidictError,
    Transaction,
)
from replidict.api.for_adapters.settings import SECONDS_MAX
from replidict.contrib.keys import digest
from replidict.contrib.opened import must_reconnect, open_dict
from replidict.contrib.settings import settings_of
from replidict.runtime.error_reports import HiddenArguments, hiding_credentials
from replidict.runtime.files import is_folder
from replidict.signals import reraise_if_from_signal

PREFIX = "tooz/"
"""The default prefix of the keys, and of the names of locks."""

TTL = 10.0
"""The default ttl of leases and locks, in seconds. The `timeout` option in the URL overrides it."""

NAME_MAX = 1000
"""The longest name that a `replidict.Lock` can have, in characters."""

CONFIRM_TIMEOUT = 2.0
"""How long `is_still_owner` waits for a majority, in seconds: long enough to elect a new leader."""

type Capabilities = dict[str, Any]


def _as_async_result[**P, Answer](call: Callable[P, Answer]) -> Callable[P, CoordAsyncResult[Answer]]:
    """Make a method return its result or error as a `CoordAsyncResult`. The method still runs synchronously, so calls
    take effect in order."""

    @functools.wraps(call)
    def call_and_wrap_outcome(*args: P.args, **named: P.kwargs) -> CoordAsyncResult[Answer]:
        future = concurrent.futures.Future[Answer]()
        try:
            with _as_tooz_errors():
                future.set_result(call(*args, **named))
        except Exception as error:  # noqa: BLE001 -- `CoordAsyncResult.get` raises it
            reraise_if_from_signal()
            future.set_exception(error)
        return CoordinatorResult(future)

    return call_and_wrap_outcome


class ReplidictDriver(coordination.CoordinationDriverCachedRunWatchers):
    """The coordinator. The path of its URL is the node's directory, and the query string contains arguments for
    `ReplicatedDict`.

    For example: `replidict:///var/lib/service/coordination?address=a:9001&peers=a:9001,b:9001,c:9001`.
    To connect without being a member, leave out the path: `replidict://?connect=10.0.0.1:9001,10.0.0.2:9001`.
    Pass arguments that are not strings, such as `tls`, to `get_coordinator`. As in other drivers, `timeout` is the
    number of seconds after which the memberships and locks of a dead process expire. Applications that share a cluster
    each need their own `prefix`, which is "tooz/" by default. By default, the process copies only that prefix.

    Reads see every completed write, and asynchronous results are already complete when the call returns. Capabilities
    can be any value that the dict can store. Locks are exclusive or shared, are granted in order, and can have names of
    any length. The names of groups and members must fit into a key. The leader of a group holds a lock, which
    `run_watchers` and `run_elect_coordinator` try to acquire.
    """

    CHARACTERISTICS = (
        Characteristics.NON_TIMEOUT_BASED,
        Characteristics.DISTRIBUTED_ACROSS_THREADS,
        Characteristics.DISTRIBUTED_ACROSS_PROCESSES,
        Characteristics.DISTRIBUTED_ACROSS_HOSTS,
        Characteristics.LINEARIZABLE,
    )

    @hiding_credentials
    def __init__(self, member_id: bytes, parsed_url: Any, options: dict[str, Any]) -> None:
        super().__init__(_bytes(member_id), parsed_url, options)
        # tooz merges the URL's query into `options`, but drops repeated settings. So keep only the arguments of
        # `get_coordinator` here. `_start` parses the URL itself.
        query = parse_qs(parsed_url.query)
        options = {name: values for name, values in options.items() if values != query.get(name)}
        arguments = HiddenArguments(utils.collapse(options))
        for name in ("copy", "secret_file"):  # `collapse` keeps only the last item of a list
            if isinstance(items := options.get(name), list | tuple) and len(items) != 1:
                arguments[name] = items
        self._call_arguments = arguments
        self._url = parsed_url
        self._leading: dict[bytes, Lock] = {}
        self._acquired: set[Lock] = set()
        """Keeps the held locks alive, because a lock is released when it is garbage-collected."""
        self._joined: dict[bytes, Capabilities | None] = {}
        self._joining = threading.Lock()
        """Held while memberships change, because `heartbeat` may run in a separate thread."""
        self._members_use_lease = True
        """Whether the memberships are attached to the current lease."""
        self._stopping = False
        self._connecting = threading.Lock()

    # -- start and stop -----------------------------------------------------------------------------------------------

    @override
    @hiding_credentials
    def _start(self) -> None:
        try:
            self._arguments = HiddenArguments(settings_of(self._url.geturl(), self._call_arguments, own=["prefix"]))
        except (TypeError, ValueError) as error:
            raise coordination.ToozConnectionError(str(error)) from None
        path = self._arguments.pop("path") or ""
        if self._arguments.get("connect") is None:
            self._arguments.setdefault("share", True)
        prefix = self._arguments.pop("prefix", PREFIX)
        if not isinstance(prefix, str):
            raise coordination.ToozConnectionError(f"prefix={prefix!r}: must be a string, such as 'shop/tooz/'")
        self._names = _Names(prefix)
        self._arguments.setdefault("copy", [self._names.prefix])  # not narrower: a token may allow only the locks
        self._ttl = float(self._arguments.pop("timeout", TTL))
        # Releases up to 0.5.0 did not decode a percent sign in this path.
        self._path = self._url.path if self._url.path != path and is_folder(self._url.path) else path
        self._open()

    def _open(self) -> None:
        with _as_tooz_errors():
            d = open_dict(path=self._path, **self._arguments)
            try:
                self._lease: Lease = d.lease(self._ttl)
            except BaseException:
                d.close()
                raise
        self._members_use_lease = not self._joined  # `heartbeat` attaches any earlier memberships to the new lease
        self._dict = d

    @property
    def _d(self) -> ReplicatedDict[str, Any]:
        """The dict, after connecting again if an error has stopped it."""
        if must_reconnect(stopped := self._dict):
            with self._connecting:
                if self._dict is stopped and self._started and not self._stopping:
                    stopped.close()
                    self._open()
        return self._dict

    @override
    def stop(self) -> None:
        """Stop without leaving each group first, because the memberships end with the lease anyway. If no majority can
        be reached, each attempt to leave a group would have to time out."""
        self._joined_groups.clear()
        self._stopping = True
        try:
            if self._started and self._lease.lost.is_set():
                self._dict.close()  # otherwise tooz would wait for a heartbeat that is waiting for a new lease
            super().stop()
        finally:
            self._stopping = False

    @override
    def _stop(self) -> None:
        self._leading.clear()
        self._acquired.clear()
        self._joined.clear()
        with self._connecting:
            self._dict.close()  # also ends its locks and leases

    @override
    def heartbeat(self) -> float:
        """Restore the group memberships if the lease was lost, for example because no majority could be reached.

        Between calls, the node's thread renews the lease. Returns the number of seconds until the next call is
        due.
        """
        if self._stopping:  # `stop` waits for tooz's heartbeat thread, which retries until this call succeeds
            return self._ttl
        with _as_tooz_errors(), self._joining:
            d = self._d
            try:
                self._lease.check()
            except LeaseLost:
                self._lease = d.lease(self._ttl)
                self._members_use_lease = False
            if not self._members_use_lease:
                members = {
                    self._names.member(group_id, self._member_id): capabilities
                    for group_id, capabilities in self._joined.items()
                }
                d.set_many(members, lease=self._lease)
                self._members_use_lease = True
        return self._ttl

    # -- groups -------------------------------------------------------------------------------------------------------

    @override
    @_as_async_result
    def create_group(self, group_id: bytes) -> None:
        if not self._d.add(self._names.group(group_id), None):
            raise coordination.GroupAlreadyExist(group_id)

    @override
    @_as_async_result
    def get_groups(self) -> list[bytes]:
        self._d.barrier()
        return [unquote_to_bytes(key) for key in self._d.sub(self._names.group()) if "/" not in key]

    @override
    @_as_async_result
    def delete_group(self, group_id: bytes) -> None:
        def delete(t: Transaction[str, Any]) -> None:
            if self._names.group(group_id) not in t:
                raise coordination.GroupNotCreated(group_id)
            if t.scan(self._names.member(group_id), limit=1):
                raise coordination.GroupNotEmpty(group_id)
            del t[self._names.group(group_id)]

        self._transact_after_barrier(delete)

    @override
    @_as_async_result
    def join_group(self, group_id: bytes, capabilities: Capabilities | None = None) -> None:
        key = self._names.member(group_id, self._member_id)

        def join(t: Transaction[str, Any]) -> None:
            if self._names.group(group_id) not in t:
                raise coordination.GroupNotCreated(group_id)
            if key in t:
                raise coordination.MemberAlreadyExist(group_id, self._member_id)
            t.set(key, capabilities, lease=self._lease)

        self._write_member(group_id, capabilities, join)

    @override
    @_as_async_result
    def leave_group(self, group_id: bytes) -> None:
        with self._joining:
            was_member = self._d.delete(self._names.member(group_id, self._member_id))
            self._joined.pop(_bytes(group_id), None)
        if not was_member:
            raise coordination.MemberNotJoined(group_id, self._member_id)
        self._joined_groups.discard(_bytes(group_id))

    @override
    @_as_async_result
    def update_capabilities(self, group_id: bytes, capabilities: Capabilities) -> None:
        key = self._names.member(group_id, self._member_id)

        def write(t: Transaction[str, Any]) -> None:
            if key not in t:
                raise coordination.MemberNotJoined(group_id, self._member_id)
            t.set(key, capabilities, lease=self._lease)

        self._write_member(group_id, capabilities, write)

    @override
    @_as_async_result
    def get_members(self, group_id: bytes) -> set[bytes]:
        return set(self.get_members_with_capabilities(group_id).get())

    @override
    @_as_async_result
    def get_members_with_capabilities(self, group_id: bytes) -> dict[bytes, Capabilities | None]:
        self._d.barrier()
        if self._names.group(group_id) not in self._d:
            raise coordination.GroupNotCreated(group_id)
        members = self._d.sub(self._names.member(group_id))
        return {unquote_to_bytes(key): capabilities for key, capabilities in members.items()}

    @override
    @_as_async_result
    def get_member_capabilities(self, group_id: bytes, member_id: bytes) -> Capabilities | None:
        self._d.barrier()
        try:
            capabilities: Capabilities | None = self._d[self._names.member(group_id, member_id)]
        except KeyError:
            raise coordination.MemberNotJoined(group_id, member_id) from None
        return capabilities

    @override
    @_as_async_result
    def get_member_info(self, group_id: bytes, member_id: bytes) -> dict[str, Any]:
        return {"capabilities": self.get_member_capabilities(group_id, member_id).get()}

    def _write_member(
        self, group_id: bytes, capabilities: Capabilities | None, write: Callable[[Transaction[str, Any]], None]
    ) -> None:
        """Write this member's key, and record the membership so that `heartbeat` can restore it. It is recorded even if
        the write's outcome is unknown."""
        with self._joining:
            unknown: OutcomeUnknown | None = None
            try:
                self._transact_after_barrier(write)
            except OutcomeUnknown as error:
                unknown = error
            self._joined_groups.add(_bytes(group_id))
            self._joined[_bytes(group_id)] = capabilities
            if unknown is not None:
                raise unknown

    def _transact_after_barrier(self, write: Callable[[Transaction[str, Any]], None]) -> None:
        """Run a transaction that sees every completed write, even if it only reads and then raises an error."""
        self._d.barrier()
        self._d.transact(write)

    # -- leaders and locks --------------------------------------------------------------------------------------------

    @override
    def run_watchers(self, timeout: float | None = None) -> list[Any]:
        found = super().run_watchers(timeout)
        self.run_elect_coordinator()
        return found

    @override
    def run_elect_coordinator(self) -> None:
        for group_id in list(self._hooks_elected_leader):
            if _is_held(self._leading.get(group_id)):
                continue  # this coordinator is the leader already
            with _as_tooz_errors():
                lock = self._d.lock(self._names.leader(group_id), ttl=self._ttl, info=_text(self._member_id))
                is_elected = lock.acquire(blocking=False)
            if is_elected:
                self._leading[group_id] = lock
                event = coordination.LeaderElected(group_id, self._member_id)
                self._hooks_elected_leader[group_id].run(event)

    @override
    def stand_down_group_leader(self, group_id: bytes) -> bool:
        lock = self._leading.pop(group_id, None)
        return lock is not None and _release(lock)

    @override
    @_as_async_result
    def get_leader(self, group_id: bytes) -> Any:  # None if there is no leader, as in tooz's own drivers
        self._d.barrier()
        leader = self._d.leader(self._names.leader(group_id))
        return None if leader is None else unquote_to_bytes(leader.info)

    @override
    def get_lock(self, name: bytes) -> ReplidictLock:
        return ReplidictLock(self, name)


class ReplidictLock(locking.Lock):
    """A tooz lock. It can be exclusive or shared. Requests are granted in the order in which they were made."""

    def __init__(self, driver: ReplidictDriver, name: bytes) -> None:
        super().__init__(name)
        self._driver = driver
        self._held: deque[Lock] = deque()  # one per call to `acquire`; the thread that pops a lock releases it

    @override
    def acquire(self, blocking: bool | float = True, shared: bool = False, timeout: float | None = None) -> bool:
        if timeout is None and not isinstance(blocking, bool):
            timeout = blocking
        seconds = _lock_timeout(timeout)
        driver = self._driver
        with _as_tooz_errors():
            lock = driver._d.lock(driver._names.lock(self.name), ttl=driver._ttl, shared=shared)
            is_acquired = lock.acquire(timeout=seconds) if blocking else lock.acquire(blocking=False)
        if not is_acquired:
            return False
        driver._acquired.add(lock)
        self._held.append(lock)
        return True

    @override
    def release(self) -> bool:
        try:
            lock = self._held.pop()
        except IndexError:
            return False
        self._driver._acquired.discard(lock)
        return _release(lock)

    @override
    def is_still_owner(self) -> bool:
        try:
            lock = self._held[-1]
        except IndexError:
            return False
        if _is_held(lock):
            # Another process may just have broken the lock, so catch up. Without a majority, the lock's ttl decides.
            with suppress(ReplidictError):
                self._driver._d.barrier(timeout=CONFIRM_TIMEOUT)
        return _is_held(lock)

    @override
    def break_(self) -> bool:
        with _as_tooz_errors():
            d = self._driver._d
            name = self._driver._names.lock(self.name)
            d.barrier()
            broken = [d.break_lock(name, token=each.token) for each in d.locks() if each.name == name]
        return any(broken)


def _lock_timeout(timeout: float | None) -> float:
    """Convert tooz's timeout for `Lock.acquire`. For both, -1 means forever, as it does for `threading.Lock`."""
    if timeout is None or timeout == -1 or timeout > SECONDS_MAX:
        return -1
    return max(timeout, 0)  # any other negative timeout is already over


def _is_held(lock: Lock | None) -> bool:
    if lock is None or (held := lock.held) is None:
        return False
    try:
        held.check()
    except LockLost:
        return False
    return True


def _release(lock: Lock) -> bool:
    """Release a lock. Returns False if it was lost, or was not held."""
    with _as_tooz_errors():
        try:
            lock.release()
        except LockLost, RuntimeError:
            return False
        return True


# -- names and errors --------------------------------------------------------------------------------------------------


def _bytes(name: bytes | str) -> bytes:
    return name.encode() if isinstance(name, str) else name


def _text(name: bytes | str) -> str:
    """Quote the name of a group, member or lock for use in a key, so that it contains no "/"."""
    return quote(_bytes(name), safe="")


@dataclass(frozen=True)
class _Names:
    """The keys, and the names of the locks, of the coordinators with one prefix."""

    prefix: str

    def group(self, group_id: bytes | str = b"") -> str:
        return f"{self.prefix}groups/{_text(group_id)}"

    def member(self, group_id: bytes | str, member_id: bytes | str = b"") -> str:
        return f"{self.prefix}members/{_text(group_id)}/{_text(member_id)}"

    def leader(self, group_id: bytes | str) -> str:
        return self.lock(group_id, "leaders")

    def lock(self, name: bytes | str, folder: str = "locks") -> str:
        prefix = f"{self.prefix}{folder}/"
        text = _text(name)
        return prefix + (text if len(prefix + text) <= NAME_MAX else digest(text))


@contextmanager
def _as_tooz_errors() -> Iterator[None]:
    """Convert `replidict` errors to tooz errors."""
    try:
        yield
    except EncodingError as error:
        raise coordination.SerializationError(str(error)) from error
    except (LockTimeout, OutcomeUnknown, ReadTimeout) as error:
        raise coordination.OperationTimedOut(str(error)) from error
    except LockLost:
        raise
    except ReplidictError as error:
        raise coordination.ToozConnectionError(str(error)) from error
    except (TypeError, ValueError) as error:
        raise tooz.ToozError(str(error)) from error
