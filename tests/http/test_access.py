"""The HTTP API with the cluster's access tokens."""

import asyncio
import json
import re
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import product
from types import SimpleNamespace

import pytest

from replidict import ReplicatedDict, SecurityError
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode_key
from replidict.http import access, app, asgi, limits, status_stream, watch_stream
from replidict.http.server import check_protected, token_of
from replidict.local_copy.calls import Prepared
from replidict.local_copy.waiting import acting_for
from replidict.security.tokens import new_token
from tests.support.clusters import QUICK, alone, cluster, free_addresses, wait_until
from tests.support.event_source import EventSource
from tests.support.http import Client, assert_problem, client_of, request, serving
from tests.support.two_programs import HIDDEN, READABLE, fill_and_create_token, node_and_token, protected_state
from tests.support.wire import SECRET

OWN = "the-token-of-the-port"


def transaction(key, compared="flags/absent"):
    operations = [{"op": "set", "key": "app/first", "value": 1}, {"op": "increment", "key": key}]
    return json.dumps({"compare": [{"key": compared, "absent": True}], "operations": operations})


ROUTES = {
    "/": [("GET /", 200)],
    "/page/{name}": [("GET /page/page.js", 200)],
    "/healthz": [("GET /healthz", 200)],
    "/readyz": [("GET /readyz", 200)],
    "/status": [("GET /status", 200)],
    "/members": [("GET /members", 200)],
    "/locks": [("GET /locks", 200)],
    "/metrics": [("GET /metrics", 200)],
    "/kv": [("GET /kv", 200), ("GET /kv?prefix=a", 200), ("GET /kv?prefix=b/", 403)],
    "/kv/{key}": [
        *((f"{method} /kv/flags/beta", 200) for method in ("GET", "HEAD")),
        *((f"{method} /kv/other/{key}", 403) for method in ("GET", "HEAD", "PUT") for key in ("key", "absent")),
        *((line, 403) for line in ("PUT /kv/flags/beta", "DELETE /kv/flags/beta", "POST /kv/flags/n?increment=1")),
        ("PUT /kv/app/new?ttl=600 value", 204),
        ("DELETE /kv/app/new", 204),
        ("POST /kv/app/number?increment=1", 200),
    ],
    "/transaction": [
        (f"POST /transaction {transaction('other/number')}", 403),
        (f"POST /transaction {transaction('app/number', 'other/key')}", 403),
        (f"POST /transaction {transaction('app/number')}", 200),
        ("DELETE /kv/app/first", 204),
    ],
    "/watch": [("HEAD /watch", 200), ("GET /watch?prefix=b/", 403)],  # the streams have a test of their own
    "/live": [("HEAD /live", 200)],
}


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


@pytest.fixture(params=["own", "attached", "connected", "connected-none"])
def both(tmp_path, request):
    """A dict that is filled with the keys of two programs, and the access token of one of them."""
    with alone(tmp_path, request.param, options=QUICK, timeout=60) as d, fill_and_create_token(d) as token:
        yield d, token


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
def test_every_route_inside_and_outside_the_prefixes(both, caplog):
    """Every HTTP route serves what the access token covers, and shows nothing else. Other requests get 403, are logged,
    and change nothing. A forged or revoked token is refused."""
    d, token = both
    before = protected_state(d)
    with client_of(d, token=OWN) as client:
        assert {route.path_format for route in client.app.routes} == ROUTES.keys()
        client.headers |= bearer(token)
        for line, status in (case for cases in ROUTES.values() for case in cases):
            method, path, *body = line.split(" ", 2)
            response = client.request(method, path, content="".join(body))
            assert response.status_code == status, (line, response.text)
            assert HIDDEN not in response.text or path.startswith("/page") or path == "/", line
            if status == 403 and method != "HEAD":
                assert "the token 'app' may not" in assert_problem(response, "access-denied")
        assert client.get("/kv?limit=3").json() == {"keys": READABLE[:3], "next": READABLE[2]}
        assert client.get(f"/kv?after={READABLE[2]}").json() == {"keys": READABLE[3:], "next": None}
        assert [lock["name"] for lock in client.get("/locks").json()["locks"]] == ["app/lock"]
        assert client.get("/kv/other/key", headers=bearer(OWN)).text == HIDDEN
        assert protected_state(d) == before

        # Forge a token by changing its last character.
        forged = token[:-1] + "01"[token[-1] == "0"]
        assert_problem(client.get("/kv", headers=bearer(forged)), "bad-token")
        d.revoke_token("app")
        assert "revoked" in assert_problem(client.get("/kv"), "bad-token")
    assert "refused: the token 'app' may not" in caplog.text and token[-64:] not in caplog.text


@contextmanager
def node_that_is(state, root):
    """Yield a dict in this state, and an access token that its cluster has revoked."""
    if state == "new":
        first, *others = free_addresses(3)
        with ReplicatedDict(root / "new", address=first, discover=[first, *others], voter_count=3) as d:
            wait_until(lambda: others[0] in str(d.status().waiting_for), "it says what it waits for")
            yield d, new_token()
        return
    with cluster(root, 2, options=QUICK, secret=SECRET, archive=root / "archive", timeout=60) as (d, other):
        d["hidden/key"] = 1
        revoked = d.create_token("app", read="hidden/")
        d.revoke_token("app")
        if state == "without a majority":
            other.close()
            wait_until(lambda: d.status().leader is None, "no leader is known")
        elif state == "removed":
            other.remove_peer(d.status().address)
            wait_until(lambda: d.status().role == "removed", "it knows")
        elif state == "closed":
            d.close()
        yield d, revoked


@pytest.mark.slow
@pytest.mark.parametrize("state", ["healthy", "without a majority", "new", "removed", "closed"])
def test_a_caller_without_a_valid_token_learns_no_path_address_or_key(tmp_path, state, monkeypatch):
    """That holds for every route, with a missing, a wrong and a revoked token, and for a reconnecting `EventSource`.
    With the server's own token, the health checks give the cause."""
    if state != "healthy":
        monkeypatch.setattr(access, "LOOKUP_WITHIN", 0.01)
        monkeypatch.setattr(app, "READY_WITHIN", 0.01)
    reconnecting = {"Accept": "text/event-stream", "Last-Event-ID": "1"}
    with node_that_is(state, tmp_path) as (d, revoked), client_of(d, token=OWN) as client:
        assert {route.path_format for route in client.app.routes} == ROUTES.keys()
        tokens = [{}, bearer("wrong"), bearer(new_token()), bearer(revoked)]
        lines = [line for cases in ROUTES.values() for line, _ in cases] + ["GET /live", "GET /unknown"]
        for line, token, headers in product(lines, tokens, [{}, reconnecting]):
            method, path, *body = line.split(" ", 2)
            response = client.request(method, path, content="".join(body), headers=token | headers)
            answer = f"{response.headers} {response.text}"
            assert not re.search(rf"{re.escape(tmp_path.name)}|127\.\d+\.|localhost:|hidden/", answer), (line, answer)

        told, withheld = (client.get("/readyz", headers=headers) for headers in (bearer(OWN), {}))
        assert told.status_code == withheld.status_code == (200 if state == "healthy" else 503)
        if state != "healthy":
            assert told.json() | {"detail": access.WITHHELD} == withheld.json() != told.json()
        if state == "new":
            assert "127." in client.get("/healthz", headers=bearer(OWN)).json()["waiting_for"]


@pytest.mark.slow
def test_streams_show_only_what_may_be_read_and_end_with_their_token(both, monkeypatch):
    """The event streams `/watch` and `/live` show only what the access token may read, and end when it is revoked. A
    value outside its prefixes that can't be decoded doesn't disturb them."""
    monkeypatch.setattr(status_stream, "EVERY", 0.05)
    monkeypatch.setattr(watch_stream, "CHECK_SECONDS", 0.05)
    d, token = both
    # Create a schedule that the token may see, one that it may not, and a malformed one.
    for prefix, name in {"app/jobs/": "nightly", "other/jobs/": HIDDEN}.items():
        d.queue(prefix).schedule(name, "job", every=9_000_000_000).close()
    d["app/jobs/.schedules/not a record"] = {"when": 1}
    with serving(d, token=OWN) as (port, _), ExitStack() as stack:
        watch, idle, live, unrestricted_live = (
            stack.enter_context(EventSource(port, query, path=path, token=shown))
            for path, query, shown in [
                ("/watch", f"?after={d.set('other/number', 2)}", token),
                ("/watch", "?prefix=flags/idle/", token),
                ("/live", "", token),
                ("/live", "", OWN),
            ]
        )
        # Store bytes that no codec can decode.
        d._core.run(lambda waiter: waiter.write(Prepared(cmd.Put(encode_key("other/key"), b"\xc1"), 1), 60))
        d.update({"other/number": 3, "flags/beta": False})
        assert [event["key"] for event in watch.message()["events"]] == ["flags/beta"]

        # The status page shows only the token's own locks, queues and schedules.
        while not (page := live.message())["locks"] or not page["schedules"]:
            pass
        assert HIDDEN not in json.dumps(page) and not page["status"]["digest"]
        assert (page["queue_count"], page["failed_job_count"], len(page["locks"])) == (1, 0, 1)
        assert [(each["prefix"], each["name"]) for each in page["schedules"]] == [("app/jobs/", "nightly")]
        assert page["schedule_count"] == 1
        while not unrestricted_live.message()["failed_jobs"]:
            pass

        # Revoking the token ends its three streams, even the idle one.
        d.revoke_token("app")
        d["app/key"] = "later"
        for stream in (watch, idle):
            assert [name for name, _ in iter(stream.event, None)] == ["access-denied"]
        assert list(iter(live.event, None))[-1][0] == "access-denied"


def test_a_write_behind_the_revocation_is_refused(d):
    """A PUT is refused if its token is revoked while the request's body is still being sent."""
    token = d.create_token("app", write="app/")

    def body():
        d.revoke_token("app")
        yield b"late"

    with client_of(d, token=OWN) as client:
        assert_problem(client.put("/kv/app/key", content=body(), headers=bearer(token)), "access-denied")
    assert "app/key" not in d


def test_a_sub_dict_is_checked_by_its_full_keys(d):
    """If the app serves a sub-dict, a token's prefixes are checked against the full keys, including the sub-dict's
    prefix."""
    d.update({"site/app/key": 1, "site/other": 2, "app/key": 3})
    with client_of(d.sub("site/"), token=OWN) as client:
        client.headers |= bearer(d.create_token("app", write=["site/app/", "other"], partial=True))
        assert client.get("/kv").json()["keys"] == ["app/key"]
        assert [client.get(f"/kv/{key}").status_code for key in ("app/key", "other")] == [200, 403]


def test_a_route_that_declares_nothing_is_refused(d, monkeypatch):
    """A route that is not listed in `TOKEN_ROUTES` is refused for every access token. An unknown path gets 404, not
    403."""
    monkeypatch.setattr(access, "TOKEN_ROUTES", set())
    with client_of(d, token=OWN) as client:
        client.headers |= bearer(d.create_token("all", write=""))
        assert_problem(client.get("/status"), "access-denied")
        assert_problem(client.get("/statsu"), None, 404)


def test_a_port_without_a_token_is_not_restricted(d):
    """If the HTTP port has no token of its own, access tokens restrict nothing, because callers could simply leave them
    out."""
    with client_of(d) as client:
        assert client.put("/kv/key", headers=bearer(d.create_token("nothing"))).status_code == 204


def test_an_app_whose_dict_has_a_token(tmp_path):
    """If the app's dict is itself connected with an access token, HTTP callers get 403 outside that token's prefixes.
    The app can't check other access tokens, and says so."""
    with (
        node_and_token(tmp_path) as (node, token),
        ReplicatedDict.connect(node.status().address, token=token) as d,
        client_of(d, token=OWN) as client,
    ):
        assert client.get("/kv", headers=bearer(OWN)).json()["keys"] == READABLE
        assert_problem(client.get("/kv/other/key", headers=bearer(OWN)), "access-denied")
        assert "can't check" in assert_problem(client.get("/kv", headers=bearer(token)), "bad-token")


@pytest.mark.parametrize("path", ["/watch", "/live"])
def test_a_token_cannot_take_all_streams(d, path, monkeypatch):
    """One access token can open only half of the allowed event streams, and then gets 503. Another token, and the
    port's own, can still open one."""
    monkeypatch.setattr(watch_stream, "MAX_WATCHES", 4)
    monkeypatch.setattr(status_stream, "MAX_PAGES", 4)
    tokens = [d.create_token("greedy", read="a/")] * 3 + [d.create_token("other", read="b/"), OWN]
    with serving(d, token=OWN) as (port, _), ExitStack() as stack:
        opened = [stack.enter_context(EventSource(port, path=path, token=token)) for token in tokens]
        assert [stream.status for stream in opened] == [200, 200, 503, 200, 200]


def test_a_token_cannot_take_all_threads():
    """One access token can't fill a thread pool's queue: its third call is refused, while calls with another token and
    with the port's own still run."""
    # One call can run and three can wait, so there are four places.
    bulkhead = limits.Bulkhead("test", 1, 3)
    proceed = threading.Event()

    async def call(token_id):
        # The ID None stands for the port's own token.
        acting_for.set(token_id)
        return await bulkhead.run(proceed.wait, 0)

    async def call_all():
        calls = asyncio.gather(*map(call, ["greedy"] * 3 + ["other", None]), return_exceptions=True)
        await asyncio.sleep(0)
        proceed.set()
        return await calls

    with closing(bulkhead):
        assert [each is True for each in asyncio.run(call_all())] == [True, True, False, True, True]


@pytest.mark.parametrize("address", [("0.0.0.0", 80), ("::", 80, 0, 0)], ids=["IPv4", "IPv6"])
def test_off_loopback_needs_a_token(address):
    """Without a token, the server refuses to listen on addresses other than loopback."""
    bound = SimpleNamespace(getsockname=lambda: address)
    with pytest.raises(SecurityError, match="--http-token-file"):
        check_protected(bound, None)
    check_protected(bound, OWN)


def test_the_token_of_a_port_is_read_and_checked(tmp_path, monkeypatch):
    """The token is read from a file, or else from the environment. Empty, short or malformed tokens are refused, and
    errors never show them."""
    file = tmp_path / "token"
    monkeypatch.delenv("REPLIDICT_HTTP_TOKEN", raising=False)
    assert token_of(None) is None
    monkeypatch.setenv("REPLIDICT_HTTP_TOKEN", "from-the-environment")
    assert token_of(None) == "from-the-environment"
    file.write_text("\ufefffrom-the-file\r\n", encoding="utf-8")  # as editors on Windows write it
    assert token_of(file) == "from-the-file"
    for wrong in ("", "   \n", "secr3t", "two words!", "schlüssel-ä"):
        file.write_text(wrong)
        with pytest.raises(SecurityError, match="token") as caught:
            token_of(file)
        assert not wrong.strip() or wrong not in str(caught.value)
        monkeypatch.setenv("REPLIDICT_HTTP_TOKEN", wrong)
        with pytest.raises(SecurityError, match="REPLIDICT_HTTP_TOKEN"):
            token_of(None)
    with pytest.raises(SecurityError, match="--http-token-file: can't read a file"):
        token_of(tmp_path / "no-such")


def test_an_access_token_is_not_the_token_of_a_port(d, monkeypatch):
    """An access token is refused as the HTTP port's own token, because its holder would get full access. The error
    doesn't show the token."""
    token = d.create_token("app", read="app/")
    monkeypatch.setenv("REPLIDICT_HTTP_TOKEN", token)
    for kind, make in ((ValueError, lambda: asgi(d, token=token)), (SecurityError, lambda: token_of(None))):
        with pytest.raises(kind, match="own token allows everything") as caught:
            make()
        assert token not in str(caught.value)


@pytest.mark.slow
def test_a_token_cannot_fill_the_memory_with_unread_responses(d, monkeypatch):
    """While a token has too many bytes of unread responses, its requests get 503 and its watches end. Other tokens are
    served, and so is this one after it has read its responses."""
    monkeypatch.setattr(limits, "UNREAD_MAX", 1024 * 1024)
    token = d.create_token("app", read="")
    other = d.create_token("other", read="")
    d.update({"large": (large := ["\0" * 3_000_000]), "small": 1})  # as JSON, it is more than a socket buffers
    asking = f"GET /kv/large HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n".encode()
    with (
        serving(d, token=OWN) as (port, _),
        EventSource(port, token=token) as watch,
        Client(port, asking, receive_buffer=65536) as slow,
    ):

        def status(shown):
            return request(port, "GET", "/kv/small", headers=bearer(shown))[0]

        # Wait until the large response has begun to arrive, but leave it unread.
        slow.socket.recv(1, socket.MSG_PEEK)
        assert [*map(status, (token, other, OWN))] == [503, 200, 200]
        d["small"] = 2
        assert watch.event() is None

        # Now the slow client reads its response.
        assert json.loads(slow.answer()[1]) == large
        wait_until(lambda: status(token) == 200, "the token is served again")


@pytest.mark.parametrize(("method", "path"), [("PUT", "/kv/key?type=json"), ("POST", "/transaction")])
def test_parsed_bodies_use_only_a_share_of_the_memory(d, monkeypatch, method, path):
    """A JSON request body counts towards the memory limit with the size that it may have after parsing. A token that
    has used up its share gets 503, while the port's own token is still served."""
    # Shrink the memory for bodies, so that one token's share holds only two parsed bodies of 200 bytes.
    monkeypatch.setattr(limits, "MIN_ROOM", 0)
    monkeypatch.setattr(app, "Bodies", lambda _: limits.Bodies(1000))
    body = '{"operations": []}'.ljust(200)
    token = d.create_token("app", write="")
    written = app._written
    waiting = []
    proceed = threading.Event()

    async def held_up(write):
        # Delay the write, so that its body stays in memory.
        waiting.append(write)
        while not proceed.is_set():
            await asyncio.sleep(0.005)
        return await written(write)

    monkeypatch.setattr(app, "_written", held_up)
    with serving(d, token=OWN) as (port, _), ThreadPoolExecutor(4) as pool:
        sent = []
        try:
            for shown in (token, token, token, OWN):
                sent.append(pool.submit(request, port, method, path, body.encode(), bearer(shown)))
                wait_until(lambda: len(waiting) + sum(each.done() for each in sent) == len(sent), "it has arrived")
        finally:
            proceed.set()
        assert [each.result()[0] == 503 for each in sent] == [False, False, True, False]


def test_a_watch_follows_the_updates_of_its_token(both):
    """An open `/watch` stream starts to show keys under a prefix that `update_token` has added to its token."""
    d, token = both
    with serving(d, token=OWN) as (port, _), EventSource(port, f"?after={d.revision}", token=token) as watch:
        d.update_token("app", read=["flags/", "other/"])
        for _ in range(2):  # the first change makes the stream look at its token
            d.update({"other/number": 3, "flags/beta": False})
            events = watch.message()["events"]
        # The last message includes the key under the added prefix "other/".
        assert len(events) == 2


def test_the_log_has_unreadable_prefixes_but_no_session_ids(d, caplog):
    """The log names a prefix that a token may not list. For a refused read, it doesn't show the part of the key that
    may be a session ID."""
    headers = bearer(d.create_token("app", read="app/"))
    with serving(d, token=OWN) as (port, _):
        for path in ("/kv?prefix=other/", "/kv/sessions/" + "qz" * 16):
            request(port, "GET", path, headers=headers)
    wait_until(lambda: "may not read the key" in caplog.text, "the refusal is logged")
    logged = "".join(each.getMessage() for each in caplog.records if "may not" in each.getMessage())
    assert "qzqz" not in logged and "may not read any keys that begin with 'other/'" in logged
