"""A web service on several hosts, with several workers on each. They all share one dict, with settings, a counter, and
a job that runs in one worker at a time.

Start it on each host, with the arguments of the dict there. They are the same for all workers of a host:

    export SERVICE='{"path": "data", "address": "a:9001", "discover": "a:9001,b:9001,c:9001", "voter_count": 3}'
    uvicorn --workers 4 examples.web_service:app

Add the credentials of the network, because the hosts are different machines.

`web_hosts.py` does this for three hosts, and shows what happens when a worker is killed.
"""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

import replidict
from replidict import Held, LockLost
from replidict.aio import AsyncDict

EVERY = 0.1  # seconds between two runs of the job


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    """Each worker has the dict open while it serves, and is a candidate for running the job. The first worker on a host
    starts the node's process."""
    async with replidict.aio.open(**json.loads(os.environ["SERVICE"]), share=True) as a:
        app.state.a = a
        async with a.run_as_leader("report", partial(report, a), ttl=2.0, info=str(os.getpid())):
            yield


async def report(a: AsyncDict[str, Any], held: Held) -> None:
    """Run the job. If a worker was held up and no longer leads, `fence` refuses its write."""
    try:
        while True:
            done = await a.get("reports", 0, linearizable=True)
            await a.set("reports", done + 1, fence=held)
            await asyncio.sleep(EVERY)
    except LockLost:
        pass  # another worker leads now


async def settings(request: Request) -> JSONResponse:
    """Return all settings, from this worker's copy."""
    return JSONResponse(dict(request.app.state.a.scan("settings/")))


async def change(request: Request) -> JSONResponse:
    """Change one setting, for all workers of all hosts."""
    revision = await request.app.state.a.set(f"settings/{request.path_params['name']}", await request.json())
    return JSONResponse({"revision": revision})


async def count(request: Request) -> JSONResponse:
    """Count a request. It is never counted twice, even if the leader fails."""
    return JSONResponse({"total": await request.app.state.a.increment("requests"), "pid": os.getpid()})


async def job(request: Request) -> JSONResponse:
    """Return which process runs the job, and how often the job was done."""
    a = request.app.state.a
    leader = a.leader("report")
    return JSONResponse({"pid": leader and int(leader.info), "done": await a.get("reports", 0)})


app = Starlette(
    lifespan=lifespan,
    routes=[
        Route("/settings", settings),
        Route("/settings/{name}", change, methods=["PUT"]),
        Route("/count", count, methods=["POST"]),
        Route("/job", job),
    ],
)
