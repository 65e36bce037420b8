"""`ReplidictBackend`: Celery's result backend for `replidict://`."""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from contextvars import ContextVar
from copy import copy
from functools import partial
from math import inf
from typing import Any, override

from celery import current_app, current_task, signals, states
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.exceptions import ChordError, ImproperlyConfigured
from celery.result import GroupResult, ResultSet
from kombu.utils.encoding import bytes_to_str

from replidict import DictFull, ReplidictError
from replidict.api.for_adapters.lookup import Lookup
from replidict.api.for_adapters.writes import BlindWrite
from replidict.contrib.celery.chords import Chord
from replidict.contrib.celery.chunks import is_sending_callback
from replidict.contrib.celery.result_quota import quota_of
from replidict.contrib.celery.room import check_room_for_result, expected_quotas, is_nearly_full
from replidict.contrib.celery.site import ClusterUnavailable, Dict, MessageTooLarge, cluster_of, logger
from replidict.contrib.celery.unused_settings import check_backend
from replidict.contrib.celery.waiting import StateWait
from replidict.contrib.settings import has_credentials_in_query
from replidict.runtime.error_reports import hiding_credentials, masked

type Meta = dict[str, Any]
"""The state of a task, with its result."""

CHORD_LIFETIME = 24 * 3600.0
"""An unfinished chord waits at least this many seconds for its next part, unless `result_chord_expires` is set."""

COMBINED_MAX = 64 * 1024
"""A part of a chord up to this size is written together with its task's result. Two large values exceed a command."""

DETAILS = ("children", "args", "kwargs")
"""What Celery records besides a task's result, and is left out if the state doesn't fit."""

NO_ROOM = "the dict is full: set task_ignore_result, lower result_expires, or add max_bytes= to the backend's URL"
"""The error of a task whose failure doesn't fit. It is short, so that it takes less room than the task's message."""

_unsized: dict[str, bool] = {}  # the chords whose headers this process is sending
_read_ahead: ContextVar[dict[str, Any]] = ContextVar("replidict.celery.read_ahead")
"""The values that `_check_parents` has read with one request, by their keys. `get` returns each of them once."""


class ReplidictBackend(KeyValueStoreBackend):
    """Stores results, groups and chords in the dict."""

    key_t = staticmethod(bytes_to_str)
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True
    supports_failure_expires = True
    is_async = True  # lets a group call its `then` callbacks

    @hiding_credentials
    def __init__(self, app: Any, url: str | None = None, **kwargs: Any) -> None:
        super().__init__(app, url=url, **kwargs)
        check_backend(app.conf)
        if has_credentials_in_query(url or ""):
            raise ImproperlyConfigured(
                "`celery report` would show the credentials in the query of the backend's URL. Give secret_file= or "
                "token_file=, or begin the URL with replidict://secret:VALUE@/ or replidict://token:VALUE@/. Let the "
                "driver of an archive find its credentials in the environment"
            )
        self._cluster = cluster_of(url, app.conf.result_backend_transport_options)
        self.task_keyprefix = self._cluster.folder("results")
        self.group_keyprefix = self._cluster.folder("groups")
        self._failure_expires = app.conf.get("result_failure_expires")
        self._last_write: dict[str, int] = {}  # its revision by its key; empty if it stored a success
        expected_quotas[self.task_keyprefix] = self._cluster.max_bytes

    @override
    def __reduce__(self, args: Any = (), kwargs: Any = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    @override
    def as_uri(self, include_password: bool = False) -> str:
        return str(self.url) if include_password else masked(self.url)

    @override
    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, ClusterUnavailable)

    # -- keys ---------------------------------------------------------------------------------------------------------

    @override
    def get(self, key: str) -> Any:
        if key in (values := _read_ahead.get({})):
            return values.pop(key)
        return self._cluster.call(lambda d: d.get(key, linearizable=True))

    @override
    def mget(self, keys: Iterable[str]) -> list[Any]:
        """Return a value or None for each key, as Redis does. Airflow relies on that."""
        key_list = list(keys)
        stored = self._cluster.call(lambda d: Lookup(d, linearizable=True, timeout=None).keys(key_list))
        return [stored[key].value() if key in stored else None for key in key_list]

    @override
    def set(self, key: str, value: Any) -> None:
        self._cluster.call(lambda d: d.set(key, value, ttl=_ttl_of(self.expires)))

    @override
    def delete(self, key: str) -> None:
        self._cluster.call(lambda d: d.delete(key))

    @override
    def expire(self, key: str, value: float | None) -> None:
        self._cluster.call(lambda d: d.expire(key, _ttl_of(value)))

    # -- storing results ----------------------------------------------------------------------------------------------

    @override
    def _store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: Any = None,
        request: Any = None,
        part: BlindWrite | None = None,
        **kwargs: Any,
    ) -> Any:
        """Store a state, and with it the `part` of a chord. If a final state doesn't fit, the task fails with that
        error, so that nobody waits for it."""
        try:
            self._store_what_fits(task_id, self._get_result_meta(result, state, traceback, request), part)
        except (MessageTooLarge, DictFull) as error:
            if state not in states.EXCEPTION_STATES:
                raise  # Celery stores this error
            short_error = DictFull(NO_ROOM) if type(error) is DictFull else error
            meta = self._get_result_meta(self.prepare_exception(short_error), state, None, None)
            self._store(task_id, meta | {"children": []}, part=None, may_fill_dict=True)
        return result

    @override
    def mark_as_failure(
        self, task_id: str, exc: Exception, traceback: Any = None, request: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        """Celery also stores the failure for each later step of a chain, which would use up the last room of a full
        dict. So only the last step and those of groups and chords get that dict's `DictFull`."""
        steps = getattr(request, "chain", None) or []
        if isinstance(exc, DictFull) and len(steps) > 1 and self._cluster.call(is_nearly_full, wait_out_outage=True):
            last, *others = steps  # Celery lists them in reverse
            request = copy(request)
            request.chain = [last, *filter(_is_part_of_canvas, others)]
        super().mark_as_failure(task_id, exc, traceback, request, *args, **kwargs)

    def _store_what_fits(self, task_id: str, meta: Meta, part: BlindWrite | None) -> None:
        """Like `_store`, but if the state doesn't fit, try again without the task's children and arguments."""
        try:
            self._store(task_id, meta, part)
        except (MessageTooLarge, DictFull) as error:
            if not (details := [name for name in DETAILS if meta.get(name)]):
                raise
            self._store(task_id, meta | {name: {} if name == "kwargs" else [] for name in details}, part)
            logger.warning("the state of the task %s is stored without its %s: %s", task_id, ", ".join(details), error)

    def _store(self, task_id: str, meta: Meta, part: BlindWrite | None, *, may_fill_dict: bool = False) -> None:
        """Store a task's state and the `part` of a chord, but never overwrite a success. To save a read, the write
        expects the revision that this backend wrote last. The key is read only if that condition fails."""
        key = self.get_key_for_task(task_id)
        state = meta["status"]
        value = self.encode(meta | {"task_id": bytes_to_str(task_id)})
        has_own_ttl = state == states.FAILURE and self._failure_expires is not None
        ttl = _ttl_of(self.prepare_expires(self._failure_expires) if has_own_ttl else self.expires)

        def store(d: Dict) -> None:
            """Do the writes. This may be called again after an outage."""
            quota_of(self._cluster).before_write(d, len(value), self.decode)
            if not may_fill_dict:
                check_room_for_result(d, len(value), [key] if part is None else [key, *part.values])
            write = BlindWrite({key: self._last_write.get(key)}, {key: (value, ttl)})
            if part is not None and len(value) <= COMBINED_MAX:  # try to save a command by combining the two writes
                combined_revision = (write | part).commit(d)
                if combined_revision:
                    return
            revision = self._commit_unless_succeeded(d, key, write)
            # Never remember the revision of a success, or the next write would overwrite it without reading it.
            self._last_write = {} if revision is None or state == states.SUCCESS else {key: revision}
            if part is not None:
                part.commit(d)

        # A final state always waits out an outage. With None, other states do so only in a running task.
        self._cluster.call(store, wait_out_outage=True if state in states.READY_STATES else None)

    def _commit_unless_succeeded(self, d: Dict, key: str, write: BlindWrite) -> int | None:
        """Write a task's state, and return its revision. Returns None if the key has a success, which then stays."""
        while (revision := write.commit(d)) is None:  # another process has written the key
            stored_value, stored_revision = d.versioned(key) or (None, None)
            write.expected[key] = stored_revision
            if stored_value is not None and self.decode(stored_value)["status"] == states.SUCCESS:
                return None
        return revision

    # -- waiting for results ------------------------------------------------------------------------------------------

    @override
    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = 0.5,
        no_ack: bool = True,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
        READY_STATES: Collection[str] = states.READY_STATES,
    ) -> Iterator[tuple[str, Meta]]:
        if max_iterations:  # the caller asks for a number of reads
            yield from super().get_many(
                task_ids, timeout, interval, no_ack, on_message, on_interval, max_iterations, READY_STATES
            )
            return
        pending = {self.get_key_for_task(each): each for each in task_ids}
        wait = StateWait(self._cluster, pending, timeout, interval or 0.5, on_interval, on_message is not None)
        with closing(wait.states()) as values:
            for key, value in values:
                meta = self.decode_result(value)
                if on_message is not None:
                    on_message(meta)
                if meta["status"] in READY_STATES:
                    yield pending.pop(key), meta

    @override
    def wait_for(self, task_id: str, *args: Any, **kwargs: Any) -> Meta:
        self._ensure_not_eager()
        return dict(self.get_many([task_id], *args, **kwargs))[task_id]

    @override
    def wait_for_pending(self, result: Any, callback: Any = None, propagate: bool = True, **kwargs: Any) -> Any:
        if result.parent is not None and (check := kwargs.get("on_interval")):
            kwargs["on_interval"] = partial(self._check_parents, result, check)
        meta = result._maybe_set_cache(self.wait_for(result.id, **kwargs))
        if meta["status"] in states.PROPAGATE_STATES and (on_interval := kwargs.get("on_interval")):
            on_interval()  # raises the error of the parent that has caused this one, as with Redis
        return result.maybe_throw(propagate=propagate, callback=callback)

    def _check_parents(self, result: Any, check: Callable[[], object]) -> None:
        """Run Celery's check for failed parents with one read, instead of one for each part of a chord."""
        keys = [
            self.get_key_for_task(each.id)
            for parent in result._parents()
            for each in _leaves(parent)
            if not each._cache
        ]
        with _read_ahead.set(dict(zip(keys, self.mget(keys), strict=True))):
            check()

    @override
    def iter_native(self, result: Any, **kwargs: Any) -> Iterator[tuple[str, Any]]:
        """Yield the results of a group as they arrive. Nested groups come last, because Celery would wait for their
        results without a timeout."""
        self._ensure_not_eager()
        # Celery keeps a finished result in `_cache`. Yield those first. Then wait for the other tasks, including those
        # of nested groups.
        direct_results = {each.id: each for each in result.results if not isinstance(each, ResultSet)}
        pending = {each.id: each for each in _leaves(result) if not each._cache}
        yield from ((task_id, each._cache) for task_id, each in direct_results.items() if task_id not in pending)
        for task_id, meta in self.get_many(pending, **kwargs):
            pending[task_id]._maybe_set_cache(meta)
            if task_id in direct_results:
                yield task_id, meta
            elif meta["status"] in states.PROPAGATE_STATES:
                break  # the other tasks may never run, so let Celery find this failure
        yield from ((each.id, list(each.results)) for each in result.results if isinstance(each, ResultSet))
        # Any direct results are still missing only if a failure in a nested group has ended the loop.
        yield from self.get_many([task_id for task_id, each in direct_results.items() if not each._cache], **kwargs)

    # -- chords -------------------------------------------------------------------------------------------------------

    def _chord(self, group_id: str) -> Chord:
        if (lifetime := self.app.conf.get("result_chord_expires")) is not None:
            return Chord(self._cluster, group_id, _ttl_of(self.prepare_expires(lifetime)))
        ttl = _ttl_of(self.expires)
        return Chord(self._cluster, group_id, None if ttl is None else max(ttl, CHORD_LIFETIME))

    @override
    def apply_chord(self, header_result_args: Any, body: Any, **kwargs: Any) -> None:
        group_id, results = header_result_args[:2]
        _unsized[group_id] = True
        is_lazy = type(results) not in (list, tuple)  # a generator must run only as its tasks are sent
        if not is_lazy and any(isinstance(each, GroupResult) for each in results):
            self._chord(group_id).set_shape(_shape_of(results))

    @override
    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Record the number of a chord's parts. Celery 5.6 also calls this for a group at the end of a chain in the
        header, with that group's size. Such a call is ignored, because it would finish the chord too early."""
        chord = self._chord(group_id)
        is_sending_header = _unsized.pop(group_id, False)
        if not is_sending_header:
            stored_size = chord.size()
            # It is such a call if a task makes it before any size is stored, or if it would not raise the stored size.
            if (stored_size is None and current_task) or (stored_size or 0) >= chord_size:
                return
        chord.set_size(chord_size)

    @override
    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self._chord(chord_id).expect_another()

    @override
    def mark_as_done(
        self, task_id: str, result: Any, request: Any = None, store_result: bool = True, state: str = states.SUCCESS
    ) -> None:
        """Store a task's result. For a task of a chord, store the chord's part along with it, to save a write."""
        if request and request.chord and request.group and store_result and not request.ignore_result:
            self.store_result(task_id, result, state, request=request, part=self._part(request, state, result))
            self._finish_chord(request)
        else:
            super().mark_as_done(task_id, result, request, store_result, state)

    @override
    def on_chord_part_return(self, request: Any, state: str, result: Any, **kwargs: Any) -> None:
        """Store a task's result for its chord, or a failure if it doesn't fit. The last part sends the callback."""
        if not (request.id and request.group):
            return
        part = self._part(request, state, result)

        def store(d: Dict) -> None:
            for key, (value, _) in part.values.items():
                check_room_for_result(d, len(value), [key])
            part.commit(d)

        try:
            self._cluster.call(store, wait_out_outage=True)
        except (MessageTooLarge, DictFull) as error:
            self._cluster.call(self._part(request, states.FAILURE, error).commit, wait_out_outage=True)
        self._finish_chord(request)

    def _part(self, request: Any, state: str, result: Any) -> BlindWrite:
        part = self.encode([request.group_index, str(request.id), state, self.encode_result(result, state)])
        return self._chord(request.group).adding(request.id, part)

    def _finish_chord(self, request: Any) -> None:
        self._chord(request.group).finish_if_complete(partial(self._send_callback, request))

    def _send_callback(self, request: Any, parts: list[Any], size: int, shape: list[Any] | None) -> None:
        """Send the callback of a complete chord, or mark it as failed."""
        callback = maybe_signature(request.chord, app=self.app)
        try:
            if len(parts) < size:
                raise ChordError(f"only {len(parts)} of {size} parts are left: the others have expired or were deleted")
            results = self._results_of(parts, shape)
            with is_sending_callback.set(True):
                callback.delay(results)
        except Exception as error:
            logger.exception("the chord %r has failed", request.group)
            self.chord_error_from_stack(
                callback, error if isinstance(error, ChordError) else ChordError(f"Callback error: {error!r}")
            )

    def _results_of(self, parts: list[Any], shape: list[Any] | None) -> list[Any]:
        """Return the argument of a chord's callback: the results of its `parts`. Raises `ChordError` if one has failed.

        `shape` has the task ids in nested lists, as the results must be arranged. If it is None, the list is flat.
        """
        results = {}
        # A part is [index in the group, task id, state, result]. Those without an index come last.
        in_order = sorted(map(self.decode, parts), key=lambda part: inf if part[0] is None else part[0])
        for _, task_id, state, result in in_order:
            results[task_id] = self._value_of(task_id, state, result)

        def fill(item: str | list[Any]) -> Any:
            if isinstance(item, list):
                return [*map(fill, item)]
            if item in results:
                return results[item]
            # This task has stored no part in the chord, so read its own result.
            meta = self.wait_for(item, timeout=self.app.conf.result_chord_join_timeout)
            return self._value_of(item, meta["status"], meta["result"])

        return [*results.values()] if shape is None else [*map(fill, shape)]

    def _value_of(self, task_id: str, state: str, result: Any) -> Any:
        if state in states.PROPAGATE_STATES:
            cause = self.exception_to_python(result)
            raise ChordError(f"Dependency {task_id} raised {cause!r}") from cause
        return result


def _before_forking(**_: Any) -> None:
    """Set the quota for `max_bytes` once for a worker, so that its child processes don't repeat the work or the warning
    that it is missing."""
    signals.worker_before_create_process.disconnect(_before_forking)
    if isinstance(backend := current_app.backend, ReplidictBackend):
        with suppress(ReplidictError):  # the first result tries again
            quota_of(backend._cluster).ensure()


signals.worker_before_create_process.connect(_before_forking)


def _ttl_of(expires: float | str | None) -> float | None:
    """Convert one of Celery's settings for expiry, in which 0 means never."""
    return float(expires or 0) or None


def _is_part_of_canvas(step: dict[str, Any]) -> bool:
    """Whether a step of a chain is a group or a chord, or belongs to one."""
    options = step.get("options", {})
    return bool(step.get("subtask_type") or options.get("chord") or options.get("group_id"))


def _shape_of(results: Iterable[Any]) -> list[Any]:
    return [_shape_of(each.results) if isinstance(each, ResultSet) else str(each.id) for each in results]


def _leaves(result: Any) -> list[Any]:
    return [leaf for each in result.results for leaf in _leaves(each)] if isinstance(result, ResultSet) else [result]
