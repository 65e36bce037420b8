"""The status page, and the streams of server-sent events: `/watch` and `/live`."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import time
from collections.abc import AsyncGenerator, Callable
from importlib.resources import files
from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send
from typing_extensions import override

from replidict.aio.async_dict import catch_up
from replidict.aio.watch import Watch
from replidict.api.internals import core_of, disk_bytes_of, failed_jobs_of, recent_of, runs_node
from replidict.api.queues import JobCounts
from replidict.api.replicated_dict import ReplicatedDict
from replidict.api.watch import Change
from replidict.errors import EncodingError, HistoryLost, ReplidictError
from replidict.http.limits import Bulkhead
from replidict.http.problems import Problem
from replidict.http.requests import parameters_of
from replidict.machine.codec import Json, to_json
from replidict.status import LockInfo, Member
from replidict.version import __version__

# -- event stream -----------------------------------------------------------------------------------------------------
#
# A response that consists of server-sent events.
#
# Rules:
#
# 1. An event is created only after the previous one has been sent, so no events queue up for a slow client.
# 2. A stream ends when the client disconnects, when there are no more events, or when the server shuts down.
# 3. Open streams don't occupy any threads.
# 4. The number of open streams is limited. A stream counts as open as soon as its request is accepted, even before its
#    first event is sent, so simultaneous requests can't exceed the limit.


STREAM = "replidict.stream"
"""The key in the ASGI scope that marks the response as a stream."""

HEADERS = {"Cache-Control": "no-store", "X-Accel-Buffering": "no", "X-Content-Type-Options": "nosniff"}
MEDIA_TYPE = "text/event-stream"


class EventStream(StreamingResponse):
    """Sends events until the stream ends, and then calls `ended`."""

    def __init__(self, events: AsyncGenerator[str], ended: Callable[[], None]) -> None:
        super().__init__(events, headers=HEADERS, media_type=MEDIA_TYPE)
        self._events = events
        self._ended = ended

    @override
    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        scope[STREAM] = True
        try:
            await super().__call__(scope, receive, send)
        finally:
            self._ended()
            await self._events.aclose()


# -- watch events -----------------------------------------------------------------------------------------------------
#
# GET /watch: sends changes to the dict as server-sent events, for `EventSource` in browsers and `curl -N`.
#
# Rules:
#
# 1. The id of an event is its revision. When a client reconnects, to this node or another, it sends the last id that it
#    received, and the stream continues after that revision. Heartbeats have ids, too. Otherwise, a client whose keys
#    rarely change could have a last id that is no longer in the history.
# 2. For each client, at most one change is held in memory.
# 3. A stream ends when the node stops.


MAX_WATCHES = 100
"""The maximum number of `/watch` streams that can be open at once."""

HEARTBEAT_SECONDS = 10.0
"""How often to send a heartbeat while there are no changes, in seconds. A heartbeat is a comment in the stream."""


class Watches:
    """The endpoint `/watch`. Counts its open streams."""

    def __init__(self, d: ReplicatedDict[Any, Any]) -> None:
        self._dict = d
        self._open = 0

    async def watch(self, request: Request) -> Response:
        """GET /watch."""
        parameters = parameters_of(request, {"prefix", "after"})
        after = request.headers.get("Last-Event-ID", parameters.get("after"))
        if after is not None and not (after.isascii() and after.isdigit() and len(after) < 19):
            raise Problem("bad-argument", f"after={after[:40]!r}: must be a revision, as the ids of events are")
        if request.method == "HEAD":
            return Response(headers=HEADERS, media_type=MEDIA_TYPE)
        await catch_up(self._dict.aio)  # an attached process may have to wait for its copy of the dict
        if self._open >= MAX_WATCHES:
            raise Problem("busy", f"{MAX_WATCHES} clients watch this node, its maximum: try another node")
        revision = None if after is None else int(after)
        events = self._events(self._dict.aio.watch(prefix=parameters.get("prefix", ""), after=revision))
        self._open += 1
        return EventStream(events, self._ended)

    def _ended(self) -> None:
        self._open -= 1

    async def _events(self, watch: Watch[str, Any]) -> AsyncGenerator[str]:
        last_id = -1
        try:
            async with watch:
                while True:
                    change = await watch.next(0 if last_id < 0 else HEARTBEAT_SECONDS)
                    if change is not None:
                        yield f"id: {change.revision}\ndata: {_data(change)}\n\n"
                    else:  # a heartbeat, with an id if the revision has changed (rule 1)
                        yield ":\n\n" if watch.revision == last_id else f":\nid: {watch.revision}\n\n"
                    last_id = watch.revision
        except HistoryLost as lost:
            yield f"event: history-lost\ndata: {json.dumps({'oldest': lost.oldest, 'current': lost.current})}\n\n"
        except EncodingError as error:
            yield f"event: error\ndata: {json.dumps(str(error))}\n\n"
        except ReplidictError:
            yield ": this node has stopped\n\n"


def _data(change: Change[str, Any]) -> str:
    events = []
    for event in change.events:
        fields: dict[str, object] = {"kind": event.kind, "key": event.key}
        if event.kind == "set":
            fields["value"] = _shown(event.value, fields)
        fields["previous"] = _shown(event.previous, fields)
        events.append(fields)
    return to_json({"revision": change.revision, "events": events})


def _shown(value: Any, fields: dict[str, object]) -> Json:
    """Return the value as JSON. If that is impossible, return null and add the reason to `fields`."""
    try:
        return Json(to_json(value))
    except (TypeError, ValueError, RecursionError, NotImplementedError):
        fields["unshown"] = f"JSON can't represent this {type(value).__name__}"
        return Json("null")


# -- status stream ----------------------------------------------------------------------------------------------------
#
# GET /live: sends the data of the status page as server-sent events. An event is sent every second, and also as soon as
# the leader or a connection changes.
#
# Rules:
#
# 1. All streams share the same queries to the node. While no stream is open, the node isn't queried.
# 2. A stream sends only the newest data, so a slow client misses some updates.
# 3. The list of members comes from the leader, and everything else from this node. The leader is queried separately, so
#    that the rest of the page stays up to date during an election.


MAX_PAGES = 32
"""The maximum number of `/live` streams that can be open at once."""

EVERY = 1.0
"""How often the node is queried, in seconds."""

GLANCE = 0.2
"""How often to check whether the leader or a connection has changed, in seconds."""

WITHIN = 10.0
"""How long a query may take, in seconds."""

READ_WITHIN = 1.0
"""How long to wait for the locks or the queues, in seconds. Without them, the page still shows an outage."""

MAX_LOCKS = 200
"""The maximum number of locks that the page lists. `Status.locks` says how many there are in total."""

MAX_QUEUES, MAX_FAILED, MAX_FAILED_PER_QUEUE = 200, 50, 10
"""The maximum number of queues that the page lists, and of failed jobs: in total, and of one queue."""


class Live:
    """The endpoint `/live`."""

    def __init__(self, d: ReplicatedDict[Any, Any]) -> None:
        self._dict = d
        self.bulkhead = Bulkhead("page", 2, 2)
        self._open = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._next: asyncio.Future[str]
        self._members: tuple[Member, ...] = ()

    async def live(self, request: Request) -> Response:
        """GET /live."""
        parameters_of(request, set())
        if request.method == "HEAD":
            return Response(headers=HEADERS, media_type=MEDIA_TYPE)
        if self._open >= MAX_PAGES:
            raise Problem("busy", f"{MAX_PAGES} pages are connected to this node, its maximum: try another node")
        self._open += 1
        if self._open == 1:
            self._next = asyncio.get_running_loop().create_future()
            self._tasks = [asyncio.ensure_future(self._poll_members()), asyncio.ensure_future(self._poll_node())]
        return EventStream(self._events(), self._ended)

    def _ended(self) -> None:
        self._open -= 1
        if self._open == 0:
            for task in self._tasks:
                task.cancel()

    async def _events(self) -> AsyncGenerator[str]:
        while True:
            yield await asyncio.shield(self._next)

    async def _poll_members(self) -> None:
        while True:
            self._members = await self._or(self._members, self._dict.members)
            await asyncio.sleep(EVERY)

    async def _poll_node(self) -> None:
        text = ""
        while True:
            text = await self._or(text, self._describe)
            self._next.set_result(text)
            self._next = asyncio.get_running_loop().create_future()
            await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        before, deadline = self._summary(), time.monotonic() + EVERY
        while time.monotonic() < deadline and self._summary() == before:
            await asyncio.sleep(GLANCE)

    def _summary(self) -> object:
        status = self._dict.status()
        return status.term, status.leader, status.role, status.connected, self._members != ()

    async def _or(self, before: Any, call: Callable[[], Any]) -> Any:
        """Run `call` in a thread. Returns its result, or `before` if it fails."""
        with contextlib.suppress(Problem, ReplidictError):
            return await self.bulkhead.run(call, WITHIN)
        return before

    def _describe(self) -> str:
        """Return the data of the status page as one event."""
        locks: tuple[LockInfo, ...] = ()
        with contextlib.suppress(ReplidictError):  # if the node has stopped, the status below says so
            locks = core_of(self._dict).lock_infos(seconds=READ_WITHIN)[:MAX_LOCKS]
        shown = {
            "now": time.time(),
            "release": __version__,
            "status": dataclasses.asdict(self._dict.status()),
            "members": [dataclasses.asdict(member) for member in self._members],
            "locks": [dataclasses.asdict(lock) for lock in locks],
            **self._describe_queues(),
            "runs_node": runs_node(self._dict),
            "recent": dataclasses.asdict(recent_of(self._dict)),
            "disk_bytes": disk_bytes_of(self._dict),
        }
        return f"data: {to_json(shown)}\n\n"

    def _describe_queues(self) -> dict[str, object]:
        """Return the counts of the queues, and the oldest failed jobs. The values of the jobs are left out."""
        queues: dict[str, JobCounts] = {}
        failed: list[dict[str, object]] = []
        with contextlib.suppress(ReplidictError):  # if the node has stopped, its status says so
            queues = self._dict.queues(timeout=READ_WITHIN)
            for prefix, counts in queues.items():
                if limit := min(counts.failed, MAX_FAILED_PER_QUEUE, MAX_FAILED - len(failed)):
                    failed += [
                        {"prefix": prefix, "number": job.number, "attempts": job.attempts, "error": job.error}
                        for job in failed_jobs_of(self._dict, prefix, limit, READ_WITHIN)
                    ]
        return {
            "queues": [{"prefix": prefix, **queues[prefix]._asdict()} for prefix in list(queues)[:MAX_QUEUES]],
            "queue_count": len(queues),
            "failed_jobs": failed,
            "failed_job_count": sum(counts.failed for counts in queues.values()),
        }


# -- static files -----------------------------------------------------------------------------------------------------
#
# Serves the files of the status page. The page gets its data from `/live` and `/kv`.
#
# Rules:
#
# 1. The Content-Security-Policy lets the page load files only from this server, and forbids inline scripts.
# 2. The files contain no data, so a browser can load them without a token. The page then asks the user for the token.


FOLDER = "/page/"
"""The path under which the files are served."""

_TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'"
)
_HEADERS = {
    "Content-Security-Policy": _POLICY,
    "Cache-Control": "no-cache",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class StatusPage:
    """The endpoints `/` and `/page/NAME`."""

    def __init__(self, *, asks_for_token: bool) -> None:
        found = [each for each in files("replidict.http").joinpath("static").iterdir() if each.is_file()]
        self._files = {each.name: each.read_bytes() for each in found}
        needed = b"yes" if asks_for_token else b"no"
        self._files["index.html"] = self._files["index.html"].replace(b"{{token}}", needed)

    async def index(self, request: Request) -> Response:
        """GET /."""
        parameters_of(request, set())
        return self._file("index.html")

    async def file(self, request: Request) -> Response:
        """GET /page/NAME."""
        parameters_of(request, set())
        name = request.path_params["name"]
        if name not in self._files or name == "index.html":
            raise HTTPException(404)
        return self._file(name)

    def _file(self, name: str) -> Response:
        return Response(self._files[name], headers=_HEADERS, media_type=_TYPES[name.rpartition(".")[2]])


def is_page(path: str) -> bool:
    """Whether this path belongs to the status page."""
    return path == "/" or path.startswith(FOLDER)
