"""Limits on the memory for request bodies and responses, and on the threads that handle requests. Each access token
gets only a share of them."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from starlette.requests import Request
from starlette.types import Message, Send

from replidict.api.internals import acting_for
from replidict.http.problems import Problem
from replidict.runtime.shares import Shares
from replidict.runtime.threads import Call, Workers, clock

# -- request bodies ---------------------------------------------------------------------------------------------------
#
# Rules:
#
# 1. If the Content-Length is above the limit, the server refuses the body without reading it. A body without a
#    Content-Length is refused as soon as it exceeds the limit.
# 2. A body that arrives slowly can occupy memory and a connection only for a limited time. It never occupies a thread.
# 3. Parsed JSON can be many times larger than its text. A token's JSON counts accordingly, but one body always fits.


SECONDS = 30.0
"""How long a body may take to arrive, in seconds."""
MIN_ROOM = 64 * 1024 * 1024
"""The total memory limit for request bodies, in bytes. If necessary, the limit is raised to fit four bodies of the
maximum size."""
PARSED = 16
"""A JSON body from an access token counts as this many times its size, because parsing it takes that much memory."""


class Bodies:
    """Reads request bodies, and limits the memory that they use. Use it only in the event loop's thread."""

    def __init__(self, max_bytes: int) -> None:
        """`max_bytes` is the maximum size of one body."""
        self._max_bytes = max_bytes
        self._room = max(MIN_ROOM, 4 * max_bytes)
        self._held = Shares()

    @asynccontextmanager
    async def read(self, request: Request, *, is_json: bool = False) -> AsyncIterator[bytes]:
        """Read the body of a request. Use this with `async with`: the body counts towards the memory limit until the
        block ends. Raises `Problem` if the body is too large, arrives too slowly, or doesn't fit in the remaining
        memory."""
        content_length = request.headers.get("Content-Length", "")
        if content_length.isdigit() and int(content_length) > self._max_bytes:
            raise self._too_large()
        held_bytes = 0
        token_id = acting_for.get()  # the request's access token, if it has one
        try:
            chunks: list[bytes] = []
            try:
                async with asyncio.timeout(SECONDS):
                    async for chunk in request.stream():
                        if held_bytes + len(chunk) > self._max_bytes:
                            raise self._too_large()
                        held_bytes += self._take(token_id, len(chunk))
                        chunks.append(chunk)
            except TimeoutError:
                raise Problem(
                    "request-too-slow",
                    f"the body did not come within {SECONDS:g} s",
                    {"Connection": "close"},
                ) from None
            # Parsed JSON takes more memory than its text, so reserve more for a token's body. The cap of a quarter of
            # the total lets one body always fit.
            if is_json and token_id is not None:
                parsed_size = min(PARSED * held_bytes, self._room // 4)
                held_bytes += self._take(token_id, parsed_size - held_bytes)
            yield b"".join(chunks)
        finally:
            self._held.give_back(token_id, held_bytes)

    def _take(self, token_id: str | None, size: int) -> int:
        if not self._held.take(token_id, self._room, size):
            raise Problem("busy", "too many large bodies are being received: try again")
        return size

    def _too_large(self) -> Problem:
        return Problem("body-too-large", f"a value may have at most {self._max_bytes} bytes")


# -- responses --------------------------------------------------------------------------------------------------------
#
# Limits the memory for the responses and events that the clients of an access token have not read yet.
#
# Rules:
#
# 1. An ASGI server buffers whatever it is given, and only then makes the application wait. So a large response is sent
#    in chunks, and counts until the server has accepted the last one.
# 2. The size of a response is not known in advance. So a token that has reached the limit gets no new response, and one
#    below it gets a response of any size.


UNREAD_MAX = 64 * 1024 * 1024
"""The limit for one token, in bytes."""
CHUNK_BYTES = 64 * 1024


class Responses:
    """Sends responses to the holders of access tokens. Use it only in the event loop's thread."""

    def __init__(self) -> None:
        self._unread = Counter[str]()

    def check_room(self, token_id: str) -> None:
        """Raise `Problem` if a token's clients have `UNREAD_MAX` bytes of responses that they have not read yet."""
        if self._unread[token_id] >= UNREAD_MAX:
            raise Problem("busy", "the clients of this token have left too many large responses unread")

    async def send(self, token_id: str, send: Send, message: Message) -> None:
        """Pass an ASGI message to `send`. A large body is sent in chunks, and counts as unread until the last one."""
        body = message.get("body", b"")
        if len(body) <= CHUNK_BYTES:
            await send(message)
            return
        self._unread[token_id] += len(body)
        try:
            for start in range(0, len(body), CHUNK_BYTES):
                await send({**message, "body": body[start : start + CHUNK_BYTES], "more_body": True})
            await send({**message, "body": b""})
        finally:
            self._unread -= Counter({token_id: len(body)})


# -- thread limits ----------------------------------------------------------------------------------------------------
#
# Each kind of work has its own pool (a bulkhead), so that it can't delay the others. Only one request lists keys at a
# time, because listing holds the GIL most of the time, which slows down the node's thread.


class Bulkhead:
    """A thread pool with a limited number of threads and a limited queue. Use it only in the event loop's thread."""

    def __init__(self, name: str, threads: int, waiting: int) -> None:
        self._pool = Workers(f"replidict http {name}", threads, calls_program=True)  # its codec
        self._room = threads + waiting
        self._places = Shares()

    async def run[Returned](self, call: Callable[[], Returned], seconds: float) -> Returned:
        """Run `call` in a thread of the pool and return its result.

        Errors from `call` propagate. Raises `Problem` if the queue is full or no thread becomes free within `seconds`
        (0 means no limit).
        """
        deadline = clock() + seconds
        token_id = acting_for.get()

        def run_if_in_time() -> Returned:
            if seconds and clock() >= deadline:
                raise Problem("busy", f"this request did not begin within {seconds:g} s: others are still in progress")
            return call()

        loop = asyncio.get_running_loop()
        done = asyncio.Event()

        def wake() -> None:
            with suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(done.set)

        pending_call = Call(run_if_in_time, wake)
        if not self._places.take(token_id, self._room):
            raise Problem("busy", "this node is handling too many requests: try again")
        try:
            if not self._pool.put(pending_call, pending_call.run):
                raise Problem("busy", "this node can't start another thread")
            await done.wait()
            return pending_call.result()
        except asyncio.CancelledError:
            pending_call.withdraw()
            raise
        finally:
            self._places.give_back(token_id)

    def close(self) -> None:
        """Drop the queued calls, and accept no new ones. Calls in progress may keep running until the dict is
        closed."""
        self._pool.close()
