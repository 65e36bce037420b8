"""GET /watch: sends changes to the dict as server-sent events, for `EventSource` in browsers and `curl -N`.

Rules:

1. The id of an event is its revision. When a client reconnects, to this node or another, it sends the last id that it
   received, and the stream continues after that revision. Heartbeats have ids, too. Otherwise, a client whose keys
   rarely change could have a last id that is no longer in the history.
2. For each client, at most one change is held in memory.
3. A stream ends when the node stops, or if a change is due while its caller's token has left too much unread.
4. A stream also ends if the node is cut off or far behind, so that its client can resume on another node.
"""

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from replidict.aio.async_dict import catch_up
from replidict.aio.watch import Watch, limit_to
from replidict.api.internals import options_of
from replidict.api.watch import Change
from replidict.errors import AccessDenied, DecodingError, EncodingError, HistoryLost, ReplidictError
from replidict.fsm.values.printing import Json, to_json
from replidict.http.access import Caller, caller_of
from replidict.http.problems import EVENT_STREAM, STREAM_HEADERS, TOLD_OF_LOSS, Problem, problem_of
from replidict.http.requests import json_of, parameters_of
from replidict.http.streams import EventStream
from replidict.http.values import StoredValues
from replidict.runtime.shares import Shares

MAX_WATCHES = 100
"""The maximum number of `/watch` streams that can be open at once."""

HEARTBEAT_SECONDS = 10.0
"""How often to send a heartbeat while there are no changes, in seconds. A heartbeat is a comment in the stream."""

CHECK_SECONDS = 1.0
"""How often a stream without changes checks whether it has to end, in seconds."""

CONFIRM_SECONDS = 10.0
"""How long a majority may take to confirm that a stream's node is up to date, in addition to two elections."""


class Watches:
    """The endpoint `/watch`. Counts its open streams."""

    def __init__(self, values: StoredValues) -> None:
        self._dict = values.stored
        self._values = values
        self._streams = Shares()

    async def watch(self, request: Request) -> Response:
        """GET /watch: open a stream of the changes that the caller may see, after a revision or from now on."""
        parameters = parameters_of(request, {"prefix", "after"})
        after = _revision_of(request.headers.get("Last-Event-ID", parameters.get("after")))
        if request.method == "HEAD":
            return Response(headers=STREAM_HEADERS, media_type=EVENT_STREAM)
        await catch_up(self._dict.aio)  # an attached process may have to wait for its copy of the dict
        caller = caller_of(request)
        prefix = parameters.get("prefix", "")
        visible = caller.visible(prefix)
        watch = self._dict.aio.watch(prefix=prefix, after=after)
        if not self._streams.take(caller.token_id, MAX_WATCHES):
            watch.close()
            raise Problem(
                "busy", f"{self._streams.total} clients watch this node, which is the limit: try another node"
            )
        if visible != [prefix]:  # its token allows only some of these keys
            limit_to(watch, caller.sees_key)
        return EventStream(self._events(watch, caller), partial(self._streams.give_back, caller.token_id))

    async def _until_cut_off(self) -> None:
        """Return when a majority no longer confirms that this node is up to date."""
        seconds = CONFIRM_SECONDS + 4 * options_of(self._dict).election_timeout
        with contextlib.suppress(ReplidictError):
            while True:
                await catch_up(self._dict.aio, linearizable=True, timeout=seconds)
                await asyncio.sleep(HEARTBEAT_SECONDS)

    async def _next_event(
        self, watch: Watch[str, Any], caller: Caller, cut_off: asyncio.Task[None], seconds: float
    ) -> str | None:
        """Return the event for the next change, or None after `seconds`. Meanwhile, check regularly that the caller's
        token is still valid, and that the node is not cut off."""
        deadline = time.monotonic() + seconds
        while True:
            change = await watch.next(min(seconds, CHECK_SECONDS))
            await caller.check_valid()
            if change is not None:
                return await self._event_of(change, caller)
            if cut_off.done():
                raise Problem("not-ready", "this node is cut off from its cluster, or far behind: resume on another")
            seconds = deadline - time.monotonic()
            if seconds <= 0:
                return None

    async def _event_of(self, change: Change[str, bytes], caller: Caller) -> str:
        caller.check_room()  # refuse a token whose clients have too many unread responses
        encoded = (data for event in change.events for data in (event.value, event.previous) if data is not None)
        as_json = partial(_change_as_json, change, self._values.decode, caller.untrusted)
        text = await self._values.convert(encoded, as_json)
        caller.check_room()
        return f"id: {change.revision}\ndata: {text}\n\n"

    async def _events(self, watch: Watch[str, Any], caller: Caller) -> AsyncGenerator[str]:
        """Yield the events of one stream. If an error ends the stream, the last event says why."""
        last_id: int | None = None
        cut_off = asyncio.create_task(self._until_cut_off())
        try:
            async with watch:
                while True:
                    seconds = 0 if last_id is None else HEARTBEAT_SECONDS  # the first event is sent at once
                    event = await self._next_event(watch, caller, cut_off, seconds)
                    if event is not None:
                        yield event
                    elif watch.revision != last_id:
                        yield f":\nid: {watch.revision}\n\n"  # a heartbeat that tells the client where to resume
                    else:
                        yield ":\n\n"  # a plain heartbeat: clients ignore a line that begins with a colon
                    last_id = watch.revision
        except EncodingError as error:
            yield f"event: error\ndata: {json.dumps(str(error))}\n\n"
        except (AccessDenied, HistoryLost) as error:
            yield problem_of(error).event()
        except Problem as problem:
            yield f": {problem}\n\n"
        except ReplidictError:
            yield ": this node has stopped\n\n"
        finally:
            cut_off.cancel()


def _revision_of(text: str | None) -> int | None:
    if text is None:
        return None
    if not (text.isascii() and text.isdigit() and len(text.removeprefix(TOLD_OF_LOSS)) < 19):
        raise Problem("bad-argument", "after= or Last-Event-ID must be a revision, such as the id of an event")
    return int(text)


def _change_as_json(change: Change[str, bytes], decode: Callable[[object, bytes], Any], untrusted: bool) -> str:
    """Return the data of an event. A value that can't be shown is null, and the member `unshown` says why."""
    events = []
    for event in change.events:
        fields: dict[str, object] = {"kind": event.kind, "key": event.key}
        stored = {"value": event.value} if event.kind == "set" else {}
        stored["previous"] = event.previous
        for name, data in stored.items():
            try:
                value = None if data is None else decode(event.key, data)
            except DecodingError as error:
                if not untrusted:  # the error ends the stream, which a token's holder must not be able to cause
                    raise
                fields |= {"unshown": str(error), name: None}
                continue
            try:
                fields[name] = Json(json_of(value, untrusted))
            except TypeError, ValueError, RecursionError, NotImplementedError:
                fields |= {"unshown": f"JSON can't represent this {type(value).__name__}", name: None}
        events.append(fields)
    return to_json({"revision": change.revision, "events": events})
