"""Runs `examples/notes_service.py` on three hosts, and kills each of them under load."""

import asyncio
import random
from collections import Counter
from pathlib import Path

import httpx2
import pytest

from examples.notes_hosts import note, tell
from examples.web_hosts import Host, ask, three_hosts

pytestmark = pytest.mark.slow

LIMIT = 10
"""How often the service greets a user per hour."""

PAUSE = 0.1
"""How long a user or an agent pauses between two requests, in seconds, so that a host that is starting gets the
processor."""


class Load:
    """Users and agents, which send requests to any host, and try again if it fails."""

    def __init__(self, hosts: list[Host], http: httpx2.AsyncClient) -> None:
        self._hosts = hosts
        self._http = http
        self._over = False
        self._notes = 0
        self.greeted = Counter[str]()
        """How often each user was greeted. The keys are the cookies of their logins."""

    async def agent(self) -> None:
        """Add one note after another. Each answer must contain all notes that an earlier one contained."""
        session = None
        seen = list[str]()
        while not self._over:
            await asyncio.sleep(PAUSE)
            try:
                async with asyncio.timeout(20):
                    session, notes = await note(self._web(), f"note {len(seen)}", session)
            except Exception as error:
                if "unknown session" in str(error):
                    raise
            else:
                assert notes[: len(seen)] == seen
                seen = notes
                self._notes += 1

    async def users(self) -> None:
        """Log in as one user after another, and send several requests at once. Earlier logins must still be valid."""
        while not self._over:
            await asyncio.sleep(PAUSE)
            login = await self._ask("POST", f"/login?name=user{random.random()}")
            if login is not None:
                await asyncio.gather(*(self._greet(login) for _ in range(LIMIT + 3)))
                await self._greet(random.choice(list(self.greeted) or [login]))

    async def _greet(self, login: str) -> None:
        answer = await self._ask("GET", "/hello", login)
        self.greeted[login] += answer is not None

    async def _ask(self, method: str, path: str, login: str = "") -> str | None:
        """Send a request. Returns the cookie that the answer sets, or an empty string, or None if the host refused or
        failed."""
        try:
            answer = await self._http.request(method, f"http://{self._web()}{path}", headers={"Cookie": login})
        except httpx2.HTTPError:
            return None
        assert answer.status_code in (200, 429, 500), answer.text
        return answer.headers.get("Set-Cookie", "") if answer.is_success else None

    def _web(self) -> str:
        return random.choice(self._hosts).web

    async def goes_on(self) -> None:
        """Wait until there are new notes and new users."""
        notes = self._notes + 4
        users = len(self.greeted) + 4
        async with asyncio.timeout(60):
            while self._notes < notes or len(self.greeted) < users:
                await asyncio.sleep(0.05)

    def end(self) -> None:
        self._over = True


async def kill_each(hosts: list[Host]) -> Counter[str]:
    """Kill one host after another under load, each while the other two are running. The first host must be down at the
    beginning. Returns how often each user was greeted."""
    async with httpx2.AsyncClient(timeout=20) as http, asyncio.TaskGroup() as tasks:
        load = Load(hosts, http)
        for work in (load.agent, load.agent, load.users, load.users):
            tasks.create_task(work())
        down = hosts[0]
        for host in random.sample(hosts, len(hosts)):
            down.start()
            await asyncio.to_thread(ask, down.web, "GET", "/openapi.json")
            await load.goes_on()
            host.kill()
            await load.goes_on()
            down = host
        load.end()
    return load.greeted


async def note_at_once(hosts: list[Host]) -> list[str]:
    """Add two notes on each host at the same time, all to one session. Returns its notes."""
    session, _ = await note(hosts[0].web, "first")
    await asyncio.gather(*(note(host.web, "parallel", session) for host in hosts * 2))
    _, notes = await note(hosts[0].web, "last", session)
    return notes


@pytest.mark.exhaustive
def test_parallel_notes_are_all_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Calls of one session take turns, on whichever hosts they arrive."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with three_hosts("examples.notes_service:app") as hosts:
        for host in hosts:
            ask(host.web, "GET", "/openapi.json")
        assert asyncio.run(note_at_once(hosts)) == ["first", *["parallel"] * 6, "last"]


@pytest.mark.exhaustive
def test_no_host_is_missed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """The notes service works on three hosts under load. Whichever host is killed, no user is greeted more often than
    the limit allows, no login is lost, and the FastMCP server forgets no note.
    """
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with three_hosts("examples.notes_service:app") as hosts:
        tell(*hosts)
        assert f"greet her {LIMIT} times an hour, however often she asks: hello alice" in capsys.readouterr().out
        assert max(asyncio.run(kill_each(hosts)).values()) == LIMIT
