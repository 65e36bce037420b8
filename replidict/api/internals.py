"""Internal features of a dict that the `replidict` command, `replidict.http` and `replidict.testing` need."""

import os
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from replidict.api.core import DictCore
from replidict.api.replicated_dict import ReplicatedDict, SubDict
from replidict.api.scheduling.records import decode_record, describe_schedule, records_of
from replidict.calls.usage import prepare_usage
from replidict.calls.value_codec import Typing, ValueCodec
from replidict.client.remote_copy import RemoteCopy
from replidict.fsm.queues import JobRecord
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.local_copy.statistics import Recent
from replidict.local_copy.waiting import acting_for as acting_for
from replidict.messages.copy_messages import NodeSettings
from replidict.messages.queries import Count, Jobs, Pairs, pack_text
from replidict.node.lifecycle.node_runner import NodeRunner
from replidict.node.sharing.attached_runner import AttachedRunner
from replidict.options import NO_NETWORK, Options
from replidict.status import Usage
from replidict.text import brief


def core_of[K: Hashable, V](d: ReplicatedDict[K, V]) -> DictCore[K, V]:
    """Return the core of a dict."""
    return d._core


def dict_of(d: object) -> ReplicatedDict[Any, Any]:
    """Return `d` if it is a `ReplicatedDict`, or the underlying `ReplicatedDict` if it is an `AsyncDict`. Raises
    `TypeError` for anything else."""
    sync_dict = getattr(d, "sync", d)
    if not isinstance(sync_dict, ReplicatedDict):
        raise TypeError(
            f"{brief(d)} is not a replidict dict: give a ReplicatedDict, or the result of replidict.aio.open()"
        )
    return sync_dict


def without_type(d: ReplicatedDict[Any, Any]) -> ReplicatedDict[Any, Any]:
    """Return a dict with the same keys as `d`, whose values are the plain data that is stored."""
    core = core_of(d)
    if core.codec.converter is None:
        return d
    return SubDict(core.view(core.keyspace, core.codec.for_view(core.keyspace, Typing(Any))))


def for_serving(d: ReplicatedDict[Any, Any]) -> ReplicatedDict[Any, Any]:
    """Return a view of `d` for the HTTP server. Its values are decoded by `decode_untrusted`, and must only be passed
    to `to_json`."""
    core = core_of(d)
    return SubDict(core.view(core.keyspace, core.codec.for_serving()))


def undecoded(d: ReplicatedDict[Any, Any]) -> tuple[ReplicatedDict[Any, bytes], Callable[[object, bytes], Any]]:
    """Return a dict for reading the encoded values of `d`, and the function that decodes the value of a key."""
    core = core_of(d)
    codec = ValueCodec(core.codec.codec, core.options)
    codec.decode = lambda key, data: data
    codec.decode_quickly = bytes
    return SubDict(core.view(core.keyspace, codec)), core.codec.decode


def options_of(d: ReplicatedDict[Any, Any]) -> Options:
    """The options that the dict was opened with."""
    return core_of(d).options


def recent_of(d: ReplicatedDict[Any, Any]) -> Recent:
    """Return statistics about the last few minutes. Does not block."""
    return core_of(d).copy.statistics.recent()


def runs_node(d: ReplicatedDict[Any, Any]) -> bool:
    """Whether the node runs in this process. If so, `recent_of` also counts the writes of attached processes."""
    return isinstance(core_of(d).runner, NodeRunner)


def reaches_node(d: ReplicatedDict[Any, Any]) -> bool:
    """Whether the node runs in this process, or this process is attached or connected to it at the moment."""
    copy = core_of(d).copy
    return not isinstance(copy, RemoteCopy) or copy.link.accepted


def disk_bytes_of(d: ReplicatedDict[Any, Any]) -> int:
    """Return the total size of the files in the node's directory, in bytes."""
    total = 0
    for folder, _, names in os.walk(core_of(d).runner.path):
        for name in names:
            with suppress(OSError):  # the file has just been removed
                total += os.stat(os.path.join(folder, name)).st_size
    return total


def read_certificates(d: ReplicatedDict[Any, Any]) -> bool:
    """Reload the node's certificate files. Returns False if the node has none or runs in another process. Raises
    `SecurityError` if the files are invalid; the node then keeps using the old certificates."""
    runner = core_of(d).runner
    security = runner.security if isinstance(runner, NodeRunner) else None
    if security is None or security.tls is None:
        return False
    security.read_certificates()
    return True


def let_attach(d: ReplicatedDict[Any, Any]) -> None:
    """Let processes that open the directory with `share=True` attach to this node. Raises `ReplidictError` if the
    listening socket can't be opened."""
    if isinstance(runner := core_of(d).runner, NodeRunner):
        runner.share()


def open_provisionally(path: Path, options: Options, timeout: float) -> ReplicatedDict[Any, Any]:
    """Like `ReplicatedDict(path, share=True, copy=False)`, but accept whatever settings a running node has. If this
    call starts a node, the next program that opens the dict replaces it with one that has the program's settings."""
    settings = NodeSettings(
        address=NO_NETWORK,
        listen=None,
        founders=[NO_NETWORK],
        join=None,
        voter=True,
        timeout=timeout,
        tls=None,
        secret=None,
        insecure=False,
        options=options,
        own_codec=False,
        provisional=True,
    )
    d: ReplicatedDict[Any, Any] = ReplicatedDict.__new__(ReplicatedDict)
    # This process must not keep the cluster of another program at a low feature level.
    uncapped = replace(options, max_feature_level=None)
    runner = AttachedRunner(path, settings, DEFAULT_CODEC, uncapped, timeout, prefixes=())
    d._use(DictCore.owning(runner, DEFAULT_CODEC, uncapped, timeout))
    return d


def texts_in_order(d: ReplicatedDict[Any, Any], prefix: str, after: str | None, limit: int) -> list[str]:
    """Return up to `limit` str keys that start with `prefix` and are greater than `after`, sorted."""
    return core_of(d).keyspace.keys(prefix, after, limit)


def largest_prefixes_of(d: ReplicatedDict[Any, Any], limit: int) -> tuple[Usage, ...]:
    """Return the first rows of `d.usage()`, without making the others."""
    core = core_of(d)
    return core.run(prepare_usage, core.keyspace, "", None, limit)()


def failed_jobs_of(d: ReplicatedDict[Any, Any], prefix: str, limit: int, seconds: float) -> list[JobRecord]:
    """Return the first failed jobs of a queue. Unlike `Queue.scan`, this does not decode their values."""
    keyspace = core_of(d).keyspace
    rows = keyspace.ask(Jobs(keyspace.full_prefix(prefix), "failed", 0, limit, values=False), seconds).rows
    return [row.job for row in rows if row.job is not None]


def schedule_count_of(d: ReplicatedDict[Any, Any], prefix: str, seconds: float) -> int:
    """Return how many schedules a queue has."""
    keyspace = core_of(d).keyspace
    return keyspace.ask(Count(pack_text(records_of(keyspace.full_prefix(prefix)))), seconds).count


def schedules_of(d: ReplicatedDict[Any, Any], prefix: str, limit: int, seconds: float) -> list[dict[str, str | None]]:
    """Describe the first schedules of a queue, sorted by name."""
    core = core_of(d)
    folder = records_of(core.keyspace.full_prefix(prefix))
    rows = core.keyspace.ask(Pairs(pack_text(folder), limit=limit), seconds).rows
    records = {core.keyspace.whole.decode(row.key): decode_record(row.value, core.codec.codec) for row in rows}
    return [
        describe_schedule(key.removeprefix(folder), records[key]) for key in sorted(records) if records[key] is not None
    ]
