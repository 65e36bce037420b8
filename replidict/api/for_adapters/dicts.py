"""What an adapter may ask of its dict, such as what its token allows, and views of the dict with other defaults."""

from collections.abc import Callable
from typing import Any, cast

from replidict.api.core import DictCore
from replidict.api.leadership import Leadership
from replidict.api.locks import Held
from replidict.api.replicated_dict import ReplicatedDict, SubDict
from replidict.client.connected_runner import ConnectedRunner
from replidict.errors import ClosedError, EncodingError, TooLarge
from replidict.fsm.access.rights import Touch
from replidict.fsm.values.decoding import count_frozendicts
from replidict.local_copy.waiting import wait_while


def fits(d: ReplicatedDict[str, Any], key: str) -> bool:
    """Whether a key is short enough for the dict. Never blocks."""
    try:
        d._core.keyspace.encode(key)
    except EncodingError:
        return False
    return True


def encoded(d: ReplicatedDict[str, Any], value: Any) -> bytes:
    """Return the bytes that the dict would store for a value. Raises `EncodingError`. Never blocks."""
    return d._core.codec.encode(value)


def can_encode(d: ReplicatedDict[str, Any], value: Any) -> bool:
    """Whether the dict's codec accepts a value, however large it is, and at every feature level. Never blocks."""
    try:
        data = d._core.codec.encode(value)
    except EncodingError as error:
        return isinstance(error, TooLarge)
    return not count_frozendicts(data)


def expects_confirmation(d: ReplicatedDict[Any, Any]) -> bool:
    """Whether a leader may soon confirm the copy of a newly opened dict. If a read times out before that, the dict
    stops waiting, and serves data that may be stale."""
    return d._core.copy.expects_confirmation


def copies_everything(d: ReplicatedDict[Any, Any]) -> bool:
    """Whether all plain reads of the dict are answered from memory."""
    return d._core.copy.prefixes is None


def round_trips(d: ReplicatedDict[Any, Any]) -> dict[str, float]:
    """Return the round trip to each member in seconds, if this process runs or shares the leader. Never blocks."""
    return d._core.copy.round_trips()


def full_prefix(d: ReplicatedDict[Any, Any], prefix: str) -> str:
    """Return what a prefix within a sub-dict is in the whole dict."""
    return d._core.keyspace.prefix + prefix


def run_as_leader(
    d: ReplicatedDict[Any, Any], name: str, work: Callable[[Held], object], *, ttl: float, info: str
) -> Leadership:
    """Like `d.run_as_leader`, but a sub-dict adds no prefix to the name, so that every release means the same lock."""
    core = d._core
    whole: ReplicatedDict[Any, Any] = SubDict(core.view(core.keyspace.whole, core.codec))
    return whole.run_as_leader(name, work, ttl=ttl, info=info)


def may_write(d: ReplicatedDict[Any, Any], prefix: str) -> bool:
    """Whether this process may write all keys with a prefix, as far as it knows. Never blocks."""
    access = d._core.copy.access
    return access is None or access.allows(Touch("prefix", d._core.keyspace.full_prefix(prefix)))


def has_failed(d: ReplicatedDict[Any, Any]) -> bool:
    """Whether an error has stopped the dict. This is true as soon as a call raises that error, whereas the callbacks of
    `on_stop` run later."""
    return (failure := d._core.copy.failure) is not None and type(failure) is not ClosedError


def stop_at_new_token(d: ReplicatedDict[Any, Any]) -> None:
    """Let a connected dict stop if another cluster refuses its token, and the token's function returns a new one."""
    cast("ConnectedRunner", d._core.runner).stop_at_new_token()


def with_timeout(d: ReplicatedDict[str, Any], timeout: float) -> ReplicatedDict[str, Any]:
    """Return a view of a dict that has another default timeout."""
    keyspace = d._core.keyspace
    keyspace_with_timeout = keyspace.asking_with(
        lambda query, seconds=None: keyspace.ask(query, core.timeout if seconds is None else seconds)
    )
    core: DictCore[str, Any] = d._core.view(keyspace_with_timeout, d._core.codec, timeout)
    view: ReplicatedDict[str, Any] = ReplicatedDict.__new__(ReplicatedDict)
    view._use(core)  # initializes it without opening anything
    return view


def has_token(d: ReplicatedDict[str, Any]) -> bool:
    """Whether the dict is connected with an access token."""
    return d._core.copy.proposals.has_token


def barrier_unless_stopping(d: ReplicatedDict[str, Any], is_stopping: Callable[[], bool]) -> None:
    """Like `barrier`, but once the program `is_stopping`, raise `ReadTimeout` as soon as there is no leader."""
    core = d._core

    def is_worth_waiting() -> bool:
        return core.copy.has_leader or not is_stopping()

    core.run(lambda waiter: wait_while(is_worth_waiting, core.copy, waiter.read_barrier(core.timeout, applied=True)))
