"""Notes for people and their agents: a FastAPI service with logins, a rate limit and a FastMCP server.

All of its state is in one dict. So a host can continue what was begun on another one, even if that one has died.

Start it on each host, with the arguments of the dict there:

    export SERVICE='{"path": "data", "address": "a:9001", "discover": "a:9001,b:9001,c:9001", "voter_count": 3}'
    uvicorn examples.notes_service:app

Add the credentials of the network, because the hosts are different machines. With `"share": true`, a host can have
several workers. `notes_hosts.py` starts three hosts and kills one.
"""

import json
import os
import secrets
from typing import Annotated

from fastapi import Cookie, Depends, FastAPI, HTTPException, Response
from fastmcp import FastMCP
from fastmcp.server.dependencies import get_session
from fastmcp.server.sessions import SessionId, SessionProvider
from limits import parse
from limits.aio.strategies import MovingWindowRateLimiter

from replidict import ReplicatedDict
from replidict.contrib.key_value import ReplidictStore
from replidict.contrib.limits import AsyncReplidictStorage

LIMIT = parse("10/hour")

d = ReplicatedDict[str, str](**json.loads(os.environ["SERVICE"]))
logins = d.aio.sub("logins/")
limiter = MovingWindowRateLimiter(AsyncReplidictStorage(d=d))
mcp = FastMCP("Notes", session_state_store=ReplidictStore(d), providers=[SessionProvider()])


@mcp.tool
async def note(text: str, session_id: SessionId) -> list[str]:
    """Add a note to the session, and return all of its notes."""
    session = await get_session(session_id)
    async with d.aio.lock(f"notes/{session_id}"):  # an agent may make several calls at once
        notes = [*await session.get("notes", []), text]
        await session.set("notes", notes)
    return notes


server = mcp.http_app(path="/", stateless_http=True)
app = FastAPI(lifespan=server.lifespan)
app.mount("/mcp", server)


@app.post("/login")
async def login(name: str, response: Response) -> None:
    """Log in, on all hosts, for an hour."""
    token = secrets.token_urlsafe()
    await logins.set(token, name, ttl=3600)
    response.set_cookie("login", token)


async def user(login: Annotated[str, Cookie()]) -> str:
    """Return the name of the user, who may have logged in on any host."""
    name = await logins.get(login, linearizable=True)
    if name is None:
        raise HTTPException(401)
    return name


@app.get("/hello")
async def hello(name: Annotated[str, Depends(user)]) -> str:
    """Greet a user, up to ten times an hour on all hosts together."""
    if not await limiter.hit(LIMIT, name):
        raise HTTPException(429)
    return f"hello {name}"
