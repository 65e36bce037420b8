"""A distributed configuration store (DCS) for Patroni, which manages PostgreSQL failover.

The keys and their values are the same as in etcd, such as `/service/SCOPE/leader`. The leader key and the member keys
have a ttl, and only Patroni's own loop renews them. A lease would be renewed by a background thread, even if that loop
hung.
"""

import json
import logging
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Literal, override

import patroni.config  # before `patroni.validator`, which Patroni 5 can't import first
import patroni.daemon
import patroni.dcs
import patroni.validator
from patroni.config import Config
from patroni.dcs import (
    AbstractDCS,
    Cluster,
    ClusterConfig,
    Failover,
    Leader,
    Member,
    Status,
    SyncState,
    TimelineHistory,
)
from patroni.exceptions import DCSError, PatroniFatalException
from patroni.postgresql.mpp import AbstractMPP

from replidict import (
    ClosedError,
    Event,
    ReadTimeout,
    ReplicatedDict,
    ReplidictError,
    SecurityError,
    StorageError,
    Transaction,
    Versioned,
)
from replidict.contrib.opened import open_dict
from replidict.contrib.patroni_config import SECTION, Section, pop_environment
from replidict.runtime.error_reports import HiddenArguments, hiding_credentials
from replidict.runtime.paths import expand_home
from replidict.runtime.systemd import notify

logger = logging.getLogger(__name__)


type Dict = ReplicatedDict[str, str]

type TimeLeft = Callable[[], float]
"""Returns how many seconds a call has left."""


def _countdown(seconds: float) -> TimeLeft:
    deadline = time.monotonic() + seconds
    return lambda: max(0.0, round(deadline - time.monotonic(), 2))  # rounded, because errors show the timeout


class ReplidictDCS(AbstractDCS):
    """Keeps Patroni's state in replidict. Patroni creates this object from the section `replidict:` of its
    configuration, once `install` has been called.

    Each call takes at most `retry_timeout` seconds. If a read, or acquiring or renewing the leader key, fails or has an
    unknown outcome, it raises `DCSError`. All other writes then log the error and return False, as with etcd. Patroni
    expects no error from them, for instance while it stops PostgreSQL. In `patronictl`, every call raises `DCSError`.

    Args:
        config: The section, to which Patroni has added `scope`, `name`, `ttl` and its other general settings.
        mpp: The Citus group of this Patroni, if any.

    Raises:
        PatroniFatalException: The settings are wrong, or the member's directory can't be used. If the cluster is only
            unreachable, the constructor succeeds, and Patroni waits for it.
    """

    @hiding_credentials
    def __init__(self, config: dict[str, Any], mpp: AbstractMPP) -> None:
        super().__init__(config, mpp)
        self._ttl = int(config.get("ttl") or 30)
        self._retry_timeout = float(config.get("retry_timeout") or 10)
        self._dict: Dict | None = None
        self._opening = threading.Lock()
        self._has_failed = False
        try:
            self._section = Section.parse(config)
            copy = [f"{self._base_path}/"] if self._section.copy is None else self._section.copy
            self._arguments = HiddenArguments(self._section.arguments(patronictl=self._ctl), copy=copy)
            self._opened(_countdown(self._retry_timeout))
        except (ValueError, SecurityError, StorageError) as error:
            raise PatroniFatalException(f"{SECTION}: {error}") from None
        except ReplidictError as error:
            if self._ctl:  # the command `patronictl` fails at once, but the daemon tries again at its next call
                raise DCSError(f"{SECTION}: {error}") from error
            logger.warning("%s: %s", SECTION, error)

    def close(self) -> None:
        """Close the dict, as happens at exit. The next call opens it again."""
        d = self._dict
        self._dict = None
        if d is not None:
            d.close()

    def _opened(self, time_left: TimeLeft) -> Dict:
        """Return the dict. Open it if that has not succeeded yet, or if it has stopped since."""
        if (d := self._dict) is not None:
            return d
        if not self._opening.acquire(timeout=time_left()):
            raise ReadTimeout("not connected yet: check that the members are reachable")
        try:
            if (d := self._dict) is None:
                d = open_dict(**self._arguments, timeout=time_left())
                self._dict = d
                d.on_stop(lambda _: self.close())
                if not self._ctl:
                    threading.Thread(target=self._wake, args=(d,), name="replidict-patroni", daemon=True).start()
            return d
        finally:
            self._opening.release()

    def _call[T](self, function: Callable[[Dict, TimeLeft], T], timeout: float | None = None) -> T:
        """Call a function with the dict, and turn its errors into `DCSError`. All steps share one deadline, because a
        primary has to demote itself before its leader key expires."""
        time_left = _countdown(self._retry_timeout if timeout is None else timeout)
        try:
            result = function(self._opened(time_left), time_left)
        except (ReplidictError, ValueError) as error:
            self._has_failed = True
            if not self._ctl:
                logger.error("%s: %s", SECTION, error)  # Patroni logs only that the DCS has failed, and not why
            raise DCSError(f"{SECTION}: {error}") from error
        self._has_failed = False
        return result

    def _try[T](self, function: Callable[[Dict, TimeLeft], T], timeout: float = inf) -> T | Literal[False]:
        """Make a write with `_call`. If it fails, return False in the Patroni daemon, and raise `DCSError` in the
        command `patronictl`.

        The daemon carries on after a failed write, and makes up to five writes in a cycle. After a failure, each gets
        at most a fifth of `loop_wait`, so that a primary still demotes itself in time.
        """
        if self._ctl:  # this process is `patronictl`, which would report False as a conflict with another's change
            return self._call(function)
        timeout = min(timeout, self._retry_timeout)
        if self._has_failed:
            timeout = min(timeout, self.loop_wait / 5)
        try:
            return self._call(function, timeout)
        except DCSError:
            return False

    # -- settings -----------------------------------------------------------------------------------------------------

    @property
    @override
    def ttl(self) -> int:
        return self._ttl

    @override
    def set_ttl(self, ttl: int) -> None:
        if ttl != self._ttl:
            self._ttl = ttl
            self.event.set()  # renew now: the new `loop_wait` may be longer than the keys' old ttl

    @override
    def set_retry_timeout(self, retry_timeout: int) -> None:
        self._retry_timeout = retry_timeout

    @override
    def reload_config(self, config: Config | dict[str, Any]) -> None:
        super().reload_config(config)
        with suppress(ValueError):
            if Section.parse(config.get(SECTION)) == self._section:
                return
        logger.warning("The section `%s` has changed. Restart Patroni to apply the change", SECTION)

    # -- reading ------------------------------------------------------------------------------------------------------

    @override
    def _load_cluster(
        self, path: str, loader: Callable[[Any], Cluster | dict[int, Cluster]]
    ) -> Cluster | dict[int, Cluster]:
        return loader(path)

    def _read(self, path: str) -> dict[str, Versioned[str]]:
        """Return a linearizable snapshot of the keys that begin with `path`, without that prefix."""

        def read(d: Dict, left: TimeLeft) -> dict[str, Versioned[str]]:
            d.barrier(timeout=left())
            return dict(d.sub(path).scan(versioned=True))

        return self._call(read)

    @override
    def _postgresql_cluster_loader(self, path: str) -> Cluster:
        return self._cluster_of(self._read(path))

    @override
    def _mpp_cluster_loader(self, path: str) -> dict[int, Cluster]:
        groups: dict[int, dict[str, Versioned[str]]] = defaultdict(dict)
        for key, entry in self._read(path).items():
            group, _, name = key.partition("/")
            if name and self._mpp.group_re.match(group):
                groups[int(group)][name] = entry
        return {group: self._cluster_of(keys) for group, keys in groups.items()}

    def _cluster_of(self, keys: Mapping[str, Versioned[str]]) -> Cluster:
        """Parse the keys of one PostgreSQL cluster. Their revisions serve as Patroni's versions."""

        def parsed[T](name: str, parse: Callable[[int, str], T]) -> T | None:
            return parse(keys[name].revision, keys[name].value) if name in keys else None

        members = self._members_in(keys)

        def leader(revision: int, name: str) -> Leader:
            return Leader(revision, None, members.get(name) or Member(-1, name, None, {}))  # its key may be gone

        values = {key: entry.value for key, entry in keys.items()}
        failsafe = None
        with suppress(KeyError, TypeError, ValueError):
            failsafe = json.loads(values[self._FAILSAFE])
        return Cluster(
            initialize=values.get(self._INITIALIZE),
            config=parsed(self._CONFIG, ClusterConfig.from_node),
            leader=parsed(self._LEADER, leader),
            status=Status.from_node(values.get(self._STATUS) or values.get(self._LEADER_OPTIME)),
            members=list(members.values()),
            failover=parsed(self._FAILOVER, Failover.from_node),
            sync=parsed(self._SYNC, SyncState.from_node) or SyncState.empty(),
            history=parsed(self._HISTORY, TimelineHistory.from_node),
            failsafe=failsafe,
        )

    def _members_in(self, keys: Mapping[str, Versioned[str]]) -> dict[str, Member]:
        members = {}
        for key, entry in keys.items():
            name = key.removeprefix(self._MEMBERS)
            if key.startswith(self._MEMBERS) and "/" not in name:
                members[name] = Member.from_node(entry.revision, name, None, entry.value)
        return members

    # -- the leader key -----------------------------------------------------------------------------------------------

    def _acquire(self, d: Dict, left: TimeLeft) -> bool:
        return d.add(self.leader_path, self._name, ttl=self._ttl, timeout=left())

    @override
    def attempt_to_acquire_leader(self) -> bool:
        return self._call(self._acquire)

    @override
    def _update_leader(self, leader: Leader) -> bool:
        def renew(d: Dict, left: TimeLeft) -> bool:
            renewed = d.compare_and_set(self.leader_path, self._name, self._name, ttl=self._ttl, timeout=left())
            return renewed or self._acquire(d, left)  # the key may have expired without anybody taking it

        return self._call(renew)

    @override
    def take_leader(self) -> bool:
        return bool(self._try(lambda d, left: d.set(self.leader_path, self._name, ttl=self._ttl, timeout=left())))

    @override
    def _delete_leader(self, leader: Leader) -> bool:
        def release(t: Transaction[str, str]) -> bool:
            held: bool = t.get(self.leader_path) == self._name
            if held:
                del t[self.leader_path]
            return held

        return self._try(lambda d, left: d.transact(release, timeout=left()))

    # -- the other keys -----------------------------------------------------------------------------------------------

    def _write(self, key: str, value: str, version: int | None = None) -> int | None:
        """Store a value, and return its revision. Return None if that fails, or `version` is not the key's revision."""
        if version is None:
            return self._try(lambda d, left: d.set(key, value, timeout=left())) or None
        return self._try(lambda d, left: d.set_if(key, value, revision=version, timeout=left())) or None

    @override
    def touch_member(self, data: dict[str, Any]) -> bool:
        """Write this member's key, and return whether the write was confirmed. The call is not part of Patroni's time
        budget for the leader key, so it must not outlast the pause between two cycles."""
        key = self.member_path
        value = json.dumps(data, separators=(",", ":"))
        return bool(self._try(lambda d, left: d.set(key, value, ttl=self._ttl, timeout=left()), self.loop_wait))

    @override
    def initialize(self, create_new: bool = True, sysid: str = "") -> bool:
        if create_new:
            return self._try(lambda d, left: d.add(self.initialize_path, sysid, timeout=left()))
        return self._write(self.initialize_path, sysid) is not None

    @override
    def cancel_initialization(self) -> bool:
        return self._try(lambda d, left: d.delete(self.initialize_path, timeout=left()))

    @override
    def delete_cluster(self) -> bool:
        return self._try(lambda d, left: d.sub(self.client_path("")).clear(timeout=left())) is not False

    @override
    def set_config_value(self, value: str, version: int | None = None) -> bool:
        return self._write(self.config_path, value, version) is not None

    @override
    def set_failover_value(self, value: str, version: int | None = None) -> bool:
        return self._write(self.failover_path, value, version) is not None

    @override
    def set_history_value(self, value: str) -> bool:
        return self._write(self.history_path, value) is not None

    @override
    def set_sync_state_value(self, value: str, version: int | None = None) -> int | bool:
        return self._write(self.sync_path, value, version) or False

    @override
    def delete_sync_state(self, version: int | None = None) -> bool:
        if version is None:
            return self._try(lambda d, left: d.delete(self.sync_path, timeout=left()))
        return self._try(lambda d, left: d.delete(self.sync_path, revision=version, timeout=left()))

    @override
    def _write_leader_optime(self, last_lsn: str) -> bool:
        return self._write(self.leader_optime_path, last_lsn) is not None

    @override
    def _write_status(self, value: str) -> bool:
        return self._write(self.status_path, value) is not None

    @override
    def _write_failsafe(self, value: str) -> bool:
        return self._write(self.failsafe_path, value) is not None

    # -- waking Patroni -----------------------------------------------------------------------------------------------

    @override
    def watch(self, leader_version: int | None, timeout: float) -> bool:
        # A replica waits a little longer, so that the primary's next status wakes it, and it runs one cycle, not two.
        try:
            return super().watch(leader_version, timeout + (0.5 if leader_version else 0.0))
        finally:
            self.event.clear()

    def _wake(self, d: Dict) -> None:
        """Wake Patroni's loop once the dict is ready, and after each change that Patroni should act on. Returns when
        the dict is closed or stops."""
        while self._dict is d:
            try:
                d.barrier(timeout=self._ttl)  # after a crash, a node can't be watched until it has heard from a leader
                self._wake_at_changes(d)
            except ReadTimeout:
                continue
            except ClosedError:
                return
            except ReplidictError as error:
                logger.warning("%s: no longer watching for changes: %s", SECTION, error)
                return

    def _wake_at_changes(self, d: Dict) -> None:
        with d.watch(prefix=self.client_path(""), snapshot=True, resync=True) as watch:
            for change in watch:
                if change.kind == "snapshot" or any(map(self._is_urgent, change.events)):
                    self.event.set()

    def _is_urgent(self, event: Event[str, str]) -> bool:
        """Whether Patroni should start its next cycle now. It does so for the same changes as with etcd."""
        if event.value == event.previous:
            return False
        if event.key == self.status_path:
            cluster = self.cluster
            return cluster is None or cluster.leader_name != self._name
        return event.key in (self.leader_path, self.config_path)


# -- adding the store to Patroni --------------------------------------------------------------------------------------
#
# Patroni has no plugins: it looks for stores in its own folder, and has a fixed schema and a fixed list of environment
# variables. So `install` wraps these three, in memory.
#
# Patroni's systemd unit has `Type=notify`, but Patroni only notifies through systemd-python, which needs a compiler.


_builtin_stores = patroni.dcs.iter_dcs_classes
_builtin_rules: Any = patroni.validator.schema.validator
_builtin_environment = Config._build_environment_configuration


def install() -> None:
    """Make Patroni accept the section `replidict:` and the variables `PATRONI_REPLIDICT_...`, in this process.

    `replidict-patroni` and `replidict-patronictl` call this function. Call it yourself only if your own program imports
    and runs Patroni.
    """
    patroni.dcs.iter_dcs_classes = _stores
    patroni.validator.schema = _Schema(_builtin_rules)
    Config._build_environment_configuration = staticmethod(_environment)  # type: ignore[method-assign]
    vars(patroni.daemon).update({"daemon": SimpleNamespace(notify=notify), "__systemd_available": True})


def _check_other_sections(config: Config | dict[str, Any], section: Section) -> None:
    """Raise `ValueError` if the section conflicts with the rest of the configuration."""
    for name in patroni.validator.available_dcs:
        if name in config:  # Patroni would silently pick one of the stores
            raise ValueError(f"the section `{name}` configures another store: remove one of the two")
    if not section.data_dir:
        return
    member_dir = expand_home(section.data_dir).resolve()
    postgresql = config.get("postgresql")
    if not isinstance(postgresql, dict) or not postgresql.get("data_dir"):
        return
    postgres_dir = Path(str(postgresql["data_dir"])).resolve()
    if member_dir.is_relative_to(postgres_dir):
        raise ValueError(
            f"`data_dir` is inside PostgreSQL's data directory, which Patroni may delete: move {member_dir}"
        )


def _stores(config: Config | dict[str, Any] | None = None) -> Iterator[tuple[str, type[AbstractDCS]]]:
    """Replaces Patroni's `iter_dcs_classes`: yield its own stores, and then this one."""
    if config is not None and SECTION in config:
        try:
            section = Section.parse(config[SECTION])  # Patroni takes for granted that it is a mapping
            if not config.get("patronictl"):  # whose option --dcs-url may add another store
                _check_other_sections(config, section)
        except ValueError as error:
            raise PatroniFatalException(f"{SECTION}: {error}") from None
    yield from _builtin_stores(config)
    if config is None or SECTION in config:
        yield SECTION, ReplidictDCS


class _Schema(patroni.validator.Schema):
    """The schema for `--validate-config`. The section is checked apart from the other rules, because their errors show
    the value that has failed, which would include the secret."""

    @override
    def __call__(self, data: Any) -> list[str]:
        if SECTION not in data and any(name in data for name in patroni.validator.available_dcs):
            self.validator = _builtin_rules
            return super().__call__(data)
        # Leave out the rule that demands one of Patroni's own stores.
        self.validator = {key: rule for key, rule in _builtin_rules.items() if "etcd" not in getattr(key, "args", ())}
        errors = super().__call__(data)
        try:
            if SECTION not in data:
                raise ValueError("this section is missing, and no other store is configured")
            section = Section.parse(data[SECTION])
            _check_other_sections(data, section)
            section.check()
        except (ValueError, SecurityError) as error:
            errors.append(f"{SECTION}: {error}")
        return errors


def _environment() -> dict[str, Any]:
    section = pop_environment()
    config = _builtin_environment()
    if section:
        config[SECTION] = section
    return config
