"""The status page without a browser: its files, the stream that it reads, and the app inside another application."""

import re
import time
from contextlib import ExitStack
from html.parser import HTMLParser
from importlib.resources import files
from pathlib import Path
from unittest.mock import Mock

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.testclient import TestClient

from replidict import Options, ReadTimeout, ReplicatedDict
from replidict.http import asgi, prefixes, status_stream
from replidict.http.status_stream import Live
from replidict.runtime import threads
from tests.support.clusters import Dict, cluster, leader_of, steady_leader, wait_until
from tests.support.event_source import EventSource
from tests.support.http import assert_problem, client_of, serving
from tests.support.http import client as client
from tests.support.http import port as port
from tests.support.two_programs import node_and_token
from tests.support.wire import SECRET

FILES = {each.name: each.read_text() for each in files("replidict.http").joinpath("static").iterdir()}
SVG_NAMESPACE = "http://www.w3.org/2000/svg"
TOKEN = "a-token-that-nobody-guesses"


class Tags(HTMLParser):
    """All tags of a page, with their attributes."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.found: list[tuple[str, dict[str, str | None]]] = []
        self.feed(page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.found.append((tag, dict(attrs)))


# -- the files --------------------------------------------------------------------------------------------------------


def test_the_page_is_served_with_a_strict_policy(client: TestClient) -> None:
    """The page and all files that it loads are served, with a policy that forbids everything else."""
    answer = client.get("/")
    assert answer.headers["Content-Type"] == "text/html; charset=utf-8"
    tags = Tags(answer.text).found
    # Collect the files that the page's tags refer to. Each must be one of the files in `FILES`.
    loaded = {str(attributes.get("src") or attributes.get("href")) for tag, attributes in tags if tag != "a"}
    loaded = (loaded - {"None"}) | {f"page/{name}" for name in FILES if name != "index.html"}
    assert len(loaded) == len(FILES) - 1
    for path in loaded:
        file = client.get(f"/{path}")
        assert file.status_code == 200 and file.headers["X-Content-Type-Options"] == "nosniff"
        assert file.text == FILES[path.removeprefix("page/")]
    policy = answer.headers["Content-Security-Policy"]
    assert "default-src 'none'" in policy and "unsafe" not in policy and "frame-ancestors 'none'" in policy
    for path in ("/page/index.html", "/page/no.js", "/page/..%2Fapp.py", "/page/"):
        assert_problem(client.get(path), None, 404)
    assert client.get("/?from=dashboard").text == answer.text


def test_the_page_needs_no_other_host_and_nothing_inline() -> None:
    """The files refer to no other host, and the page has no inline script, style or event handler."""
    for name, text in FILES.items():
        # Outside comments, the only URL allowed is the name of the SVG namespace, which is never fetched.
        without_comments = re.sub(r"(?m)(^|\s)// .*$", "", text)
        urls = set(re.findall(r"(?:https?:)?//[\w.]+[^\s\"']*", without_comments))
        assert urls <= {SVG_NAMESPACE, SVG_NAMESPACE.removeprefix("http:")}, name
        assert "innerHTML" not in text and "eval(" not in text, f"{name}: what comes from the dict is text"
    for tag, attributes in Tags(FILES["index.html"]).found:
        assert tag != "style" and "style" not in attributes
        assert not [each for each in attributes if each.startswith("on")]
        assert tag != "script" or attributes["src"]


def test_inputs_have_labels() -> None:
    """Each input has a label, each column a heading, and each table and section a title."""
    tags = Tags(FILES["index.html"]).found
    labelled = {attributes["for"] for tag, attributes in tags if tag == "label"}
    assert {attributes["id"] for tag, attributes in tags if tag == "input"} == labelled
    assert all(attributes.get("scope") == "col" for tag, attributes in tags if tag == "th")
    ids = {attributes.get("id") for _, attributes in tags}
    assert {attributes["aria-labelledby"] for tag, attributes in tags if tag in ("section", "table")} <= ids


def test_the_files_need_no_token_and_what_they_show_does(d: Dict) -> None:
    """With a token, the page itself can be loaded without it, and knows that it has to ask for one. Everything else
    requires the token."""
    with client_of(d, token=TOKEN) as client:
        page = client.get("/")
        assert page.status_code == 200 and 'data-token="yes"' in page.text and TOKEN not in page.text
        assert client.get("/page/page.js").status_code == 200
        for path in ("/live", "/kv", "/status", "/pages", "/page"):
            assert_problem(client.get(path), "bad-token")
    with client_of(d) as client:
        assert 'data-token="no"' in client.get("/").text
        assert_problem(client.get("/", headers={"Host": "evil.example"}), "not-loopback")


# -- the stream -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_an_event_has_all_that_the_page_shows(tmp_path: Path) -> None:
    """One event contains all that the page shows: status, members, locks, recent elections and the size on disk."""
    with cluster(tmp_path) as nodes, serving(nodes[0]) as (port, _):
        leading = steady_leader(nodes)
        wait_until(lambda: all(each.release for each in nodes[0].members()), "it has met the others")
        held = nodes[1].lock("backup", info="nightly")
        assert held.acquire()
        nodes[0].barrier()
        with EventSource(port, path="/live") as source:
            assert source.headers["content-type"] == "text/event-stream; charset=utf-8"
            message = source.message()
            while not message["members"]:
                message = source.message()
        assert message["status"]["leader"] == leading.status().address
        assert {each["address"] for each in message["members"]} == {str(node.status().address) for node in nodes}
        assert {each["release"] for each in message["members"]} == {message["release"]}
        (lock,) = message["locks"]
        assert (lock["name"], lock["info"], lock["waiters"]) == ("backup", "nightly", 0)
        assert 0 <= message["now"] - lock["since"] < 60
        assert message["recent"]["elections"][0]["address"] == message["status"]["leader"]
        assert message["disk_bytes"] > 4096
        held.release()


@pytest.mark.slow
def test_the_first_event_of_a_follower_has_all_about_the_members(tmp_path, monkeypatch):
    """On a follower, the first event of `/live` has complete details of all members. The stream waits for the leader's
    answer, even if that takes longer than the rest of the page."""
    members = ReplicatedDict.members
    monkeypatch.setattr(ReplicatedDict, "members", lambda d: time.sleep(0.2) or members(d))
    monkeypatch.setattr(status_stream, "READ_WITHIN", 60)
    with cluster(tmp_path, options=Options(election_timeout=2.0)) as nodes:
        follower = next(node for node in nodes if node is not leader_of(nodes))
        wait_until(lambda: all(each.release for each in members(follower)), "it has met the others")
        with serving(follower) as (port, _), EventSource(port, path="/live") as source:
            shown = source.message()["members"]
    assert [None in (each["release"], each["match_index"], each["last_contact"]) for each in shown] == [False] * 3


def test_an_open_page_counts_the_keys_rarely(d, monkeypatch):
    """If counting the keys by prefix takes one second, the status page doesn't count again for fifty seconds. A dict
    that hasn't changed is not counted again at all."""
    now = [0.0]
    count = prefixes.largest_prefixes_of
    # The last item of `now` is the fake time. Each count advances it by one second.
    monkeypatch.setattr(prefixes, "clock", lambda: now[-1])
    monkeypatch.setattr(prefixes, "largest_prefixes_of", lambda *given: now.append(now[-1] + 1) or count(*given))
    largest = prefixes.LargestPrefixes(d)
    # Each round adds a key at this time. The result at second 50 is still that of the first count.
    for at, keys in ((0, 1), (50, 1), (52, 3)):
        d[f"a/{at}"] = 0
        now.append(at)
        largest.refresh()
        assert largest.found[0].keys == keys
    now.append(1000)
    largest.refresh()
    # Another count would have advanced the clock.
    assert now[-1] == 1000


@pytest.mark.slow
def test_a_token_sees_only_its_prefixes_and_no_programs(tmp_path):
    """With an access token, the status page and the metrics show only the prefixes and quotas that the token may read,
    and no connected programs. Here the page is served by a client without a local copy."""
    with (
        node_and_token(tmp_path) as (node, token),
        ReplicatedDict.connect(node.status().address, secret=SECRET, copy=False, timeout=60) as d,
        serving(d, token=TOKEN) as (port, _),
    ):
        for prefix in ("", "app/inner/", "other/"):
            d.set_quota(prefix, 2**20)
        with EventSource(port, path="/live", token=TOKEN) as unrestricted:
            wait_until(lambda: (page := unrestricted.message())["prefixes_as_of"] and page["clients"], "all is shown")
            with EventSource(port, path="/live", token=token) as limited:
                page = limited.message()
        assert {each["prefix"] for each in page["prefixes"]} - {"app/inner/"} == {"app/", "flags/"}
        assert (page["clients"], page["client_count"]) == ([], None)
        with client_of(node, token=TOKEN) as client:
            metrics = client.get("/metrics", headers={"Authorization": f"Bearer {token}"}).text
        assert set(re.findall('prefix="(.*?)"', metrics)) == {"app/inner/"} and "replidict_quotas 1.0" in metrics


@pytest.mark.slow
def test_streams_share_their_queries(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ten streams query the node as often as one does. When the last one ends, the node is no longer queried."""
    queries: list[Live] = []
    monkeypatch.setattr(status_stream, "EVERY", 0.05)
    monkeypatch.setattr(status_stream, "CHANGE_POLL", 0.01)
    describe = Live._describe

    def counted(self: Live) -> object:
        queries.append(self)
        return describe(self)

    monkeypatch.setattr(Live, "_describe", counted)
    with ExitStack() as stack:
        sources = [stack.enter_context(EventSource(port, path="/live")) for _ in range(10)]
        began = time.monotonic()
        before = len(queries)
        for _ in range(5):
            for source in sources:
                source.message()
        assert len(queries) - before <= 3 + (time.monotonic() - began) / status_stream.EVERY

    def is_quiet() -> bool:
        before = len(queries)
        time.sleep(0.3)
        return len(queries) == before

    wait_until(is_quiet, "the node is no longer queried")
    with EventSource(port, path="/live") as new_source:
        assert new_source.message()["status"]["keys"] == 0


@pytest.mark.slow
def test_the_queries_for_an_event_are_bounded_and_shared(d, monkeypatch):
    """However many queues there are, an event looks only into the first ones of each caller. If several callers see the
    same queue, it is read once."""
    monkeypatch.setattr(status_stream, "MAX_QUEUES", 2)
    monkeypatch.setattr(status_stream, "EVERY", 0.05)
    for prefix in (f"{team}/{number}/" for team in "ab" for number in range(10)):
        d.queue(prefix).put("job")
    tokens = [TOKEN, d.create_token("a", read="a/"), d.create_token("b", read="b/"), d.create_token("b2", read="b/")]
    examined = []  # the queues of each event
    describe = Live._describe
    monkeypatch.setattr(Live, "_describe", lambda live: examined.append([]) or describe(live))
    monkeypatch.setattr(status_stream, "schedule_count_of", lambda _, prefix, seconds: examined[-1].append(prefix) or 0)
    with serving(d, token=TOKEN) as (port, _), ExitStack() as stack:
        sources = [stack.enter_context(EventSource(port, path="/live", token=token)) for token in tokens]
        assert [source.message()["queue_count"] for source in sources] == [20, 10, 10, 10]
    assert sorted(max(examined, key=len)) == ["a/0/", "a/1/", "b/0/", "b/1/"]


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["slow", "too slow", "failing"])
def test_the_queues_of_a_token_do_not_hold_up_the_operators_page(d, monkeypatch, trouble):
    """Their schedules are left out once the time for an event is used up, and an error costs nobody else a row."""
    monkeypatch.setattr(status_stream, "MAX_QUEUES", 1)
    monkeypatch.setattr(status_stream, "EVERY", 0.05)
    delays = []
    monkeypatch.setattr(status_stream, "time", Mock(wraps=time, monotonic=lambda: time.monotonic() + sum(delays)))

    def count_schedules(_, prefix, seconds):
        examined.add(prefix)
        if prefix == "z/" and trouble == "failing":
            raise ReadTimeout("no node has answered")
        delays.append({"slow": 1.5, "too slow": 5}.get(trouble, 0))
        return 0

    examined = set()
    monkeypatch.setattr(status_stream, "schedule_count_of", count_schedules)
    for prefix in ("a/", "z/"):
        d.queue(prefix).put("job")
        d.queue(prefix).get().fail("error")
    token = d.create_token("z", read="z/")
    with serving(d, token=TOKEN) as (port, _), ExitStack() as stack:
        *operators, holder = (
            stack.enter_context(EventSource(port, path="/live", token=each)) for each in [TOKEN] * 4 + [token]
        )
        first = holder.message()
        assert [job["prefix"] for job in first["failed_jobs"]] == ["z/"]
        for source in operators:
            while (event := source.message())["now"] < first["now"]:
                pass
            assert (event["queue_count"], len(event["failed_jobs"])) == (2, 2)
        assert ("z/" in examined) == (trouble != "too slow")


def test_a_stream_reports_that_its_node_has_stopped(d: Dict) -> None:
    """If the dict is closed, the stream says that its node has stopped. When the server is stopped, the stream ends."""
    with serving(d) as (port, served):
        with EventSource(port, path="/live") as source:
            while source.message()["status"]["role"] != "leader":
                pass
            d.close()
            while source.message()["status"]["role"] != "stopped":
                pass
            served.stop()
            while source.event() is not None:
                pass
        assert served.wait(5)


# -- in another application -------------------------------------------------------------------------------------------


def test_mounted_in_another_application(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """The app works under a path of another application, even without its lifespan: page, keys, probes and metrics."""
    monkeypatch.setattr(threads, "IDLE", 0.05)  # without a lifespan, the threads of the store end when idle
    d["a/b"] = "value"
    app = Starlette(routes=[Mount("/store", asgi(d, token=TOKEN))])
    client = TestClient(app, base_url="http://localhost")
    headers = {"Authorization": f"Bearer {TOKEN}"}
    assert 'src="page/page.js"' in client.get("/store").text
    assert client.get("/store/page/page.js").status_code == 200
    assert client.get("/store/healthz").status_code == 200
    assert_problem(client.get("/store/kv/a/b"), "bad-token")
    assert client.get("/store/kv/a%2Fb", headers=headers).text == "value"
    assert client.put("/store/kv/c", content="new", headers=headers).status_code == 204
    metrics = client.get("/store/metrics", headers=headers).text
    assert 'method="PUT",route="/kv/{key}",status="204"' in metrics
    assert 'route="/page/{file}"' in metrics
    assert client.get("/other").text == "Not Found"
    assert d["c"] == "new"


@pytest.mark.slow
def test_a_dict_without_a_copy_shows_its_locks_and_queues_and_an_outage(tmp_path: Path) -> None:
    """The status page of a client without a local copy shows locks and failed jobs, and shows that there is no leader
    once its node is closed."""
    with (
        cluster(tmp_path, 1) as (node,),
        ReplicatedDict.connect(str(node.status().address), copy=False, timeout=60) as d,
        serving(d) as (port, _),
        EventSource(port, path="/live") as source,
    ):
        jobs = node.queue("mail/", max_attempts=1)
        jobs.put("hello")
        with pytest.raises(ZeroDivisionError), jobs.get():
            _ = 1 / 0
        with node.lock("backup"):
            wait_until(
                lambda: bool((shown := source.message())["locks"] and shown["failed_jobs"]), "both are shown", 30
            )
        node.close()
        wait_until(lambda: source.message()["status"]["leader"] is None, "the outage is shown", 30)
