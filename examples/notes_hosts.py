"""Starts three hosts with the service in `notes_service.py`. The hosts are ports and directories of this machine. One
is killed, and the others continue what a user and her agent have begun there.

    python examples/notes_hosts.py
"""

import asyncio
import os
import signal
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/notes_hosts.py`

import httpx2
from fastmcp import Client

from examples.web_hosts import Host, ask, three_hosts


async def note(web: str, text: str, session: str | None = None) -> tuple[str, list[str]]:
    """Have an agent add a note on a host, in a new session or in an existing one. Returns the session and all its
    notes."""
    async with Client(f"http://{web}/mcp/") as agent:
        session = session or (await agent.call_tool("create_session")).data
        notes = (await agent.call_tool("note", {"text": text, "session_id": session})).data
        return session, notes


def tell(first: Host, *others: Host) -> None:
    for host in (first, *others):
        ask(host.web, "GET", "/openapi.json")  # waits until the host answers
    with httpx2.Client() as alice:
        alice.post(f"http://{first.web}/login?name=alice").raise_for_status()
        session, notes = asyncio.run(note(first.web, "buy milk"))
        print(f"{first.web}: alice has logged in, and her agent has noted {notes}")
        first.kill()
        print(f"{first.web}: killed")
        for host in others:
            _, notes = asyncio.run(note(host.web, f"see {host.web}", session))
            print(f"{host.web}: her agent has noted {notes}")
        answers = [alice.get(f"http://{host.web}/hello") for host in others * 10]
    greeted = [answer.json() for answer in answers if answer.is_success]
    print(f"both together greet her {len(greeted)} times an hour, however often she asks: {greeted[0]}")


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.environ["no_proxy"] = "*"
    with three_hosts("examples.notes_service:app") as hosts:
        tell(*hosts)


if __name__ == "__main__":
    main()
