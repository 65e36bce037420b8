"""The status page in headless Chromium: what it shows, and how it follows elections and failures."""

import dataclasses
import json
import math
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psutil
import pytest
from selenium import webdriver
from selenium.webdriver.common.by import By
from starlette.applications import Starlette
from starlette.routing import Mount

from replidict import DictFull, DiskFull, Options, ReadTimeout, ReplicatedDict
from replidict.api.core import DictCore
from replidict.api.internals import core_of, recent_of
from replidict.client import link
from replidict.http import asgi, status_stream
from replidict.http.server import TOKEN_FILE
from replidict.node.memory_guard import MemoryGuard
from tests.support.browser import CHROMIUM, DRIVER, headless_chromium
from tests.support.clusters import Dict, cluster, free_addresses, steady_leader, wait_until, wire_of
from tests.support.event_source import EventSource
from tests.support.http import OPTIONS, manual_block, serving, serving_app
from tests.support.http import port as port
from tests.support.internals import runner_of
from tests.support.serving import leader_of, status, three_served_nodes

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not (CHROMIUM and DRIVER), reason="needs Chromium and its driver: apt-get install chromium chromium-driver"
    ),
]

TOKEN = "the-token-of-the-port"


class Browser:
    """A tab of Chromium, with its console and its requests."""

    def __init__(self, driver: webdriver.Chrome) -> None:
        self.driver = driver

    def text(self, selector: str) -> str:
        return str(self.driver.find_element(By.CSS_SELECTOR, selector).text)

    def texts(self, selector: str) -> list[str]:
        """Return the texts of all matching elements, read at the same time."""
        script = "return [...document.querySelectorAll(arguments[0])].map((each) => each.innerText)"
        return [str(each) for each in self.driver.execute_script(script, selector)]

    def click(self, selector: str) -> None:
        target = self.driver.find_element(By.CSS_SELECTOR, selector)
        self.driver.execute_script("arguments[0].scrollIntoView({block: 'nearest'})", target)  # from under the header
        target.click()

    def type(self, selector: str, text: str) -> None:
        field = self.driver.find_element(By.CSS_SELECTOR, selector)
        field.clear()
        field.send_keys(text)

    def shows(self, selector: str, text: str) -> None:
        """Wait until a matching element contains this text."""
        wait_until(lambda: any(text in each for each in self.texts(selector)), f"{selector} shows {text!r}", 30)

    def enter_token(self, token: str) -> None:
        """Paste a token into the form, and submit it."""
        self.driver.execute_script("document.getElementById('token-text').value = arguments[0]", token)
        self.click("#token button")

    def list_keys(self, prefix: str) -> None:
        self.type("#prefix", prefix)
        self.click("#browse button")

    def value_of(self, key: str) -> str:
        """Open the first key that begins with `key`, and return what the page shows for its value."""
        self.list_keys(key)
        self.shows("#keys li:first-child button", key)
        self.click("#keys button")
        wait_until(lambda: self.text("#keys .value") != "Loading", "the value is loaded", 30)
        return self.text("#keys .value > :last-child")

    def is_in_view(self, selector: str) -> bool:
        """Whether an element is displayed, and wholly on the screen."""
        script = """
            const box = document.querySelector(arguments[0]).getBoundingClientRect();
            return box.height > 0 && box.top >= 0 && box.bottom <= innerHeight;
        """
        return bool(self.driver.execute_script(script, selector))

    def fits(self, width: int, height: int = 780) -> bool:
        """Whether the page fits into a screen of this width."""
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": True}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
        return bool(self.driver.execute_script("return document.documentElement.scrollWidth <= innerWidth"))

    def complaints(self) -> list[str]:
        """Return the new messages in the console."""
        return [str(entry["message"]) for entry in self._log("browser")]

    def _log(self, kind: str) -> list[dict[str, Any]]:
        return list(self.driver.get_log(kind))  # type: ignore[no-untyped-call]

    def hosts(self) -> set[str]:
        """Return the hosts to which the page has sent requests."""
        messages = [json.loads(entry["message"])["message"] for entry in self._log("performance")]
        urls = [each["params"]["request"]["url"] for each in messages if each["method"] == "Network.requestWillBeSent"]
        return {urlsplit(url).netloc for url in urls}


@pytest.fixture(scope="module")
def chromium() -> Iterator[webdriver.Chrome]:
    with headless_chromium() as driver:
        yield driver


@pytest.fixture(autouse=True)
def frequent_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a server in this process send five events per second, so that the tests wait less."""
    monkeypatch.setattr(status_stream, "EVERY", 0.2)


@contextmanager
def tab(chromium: webdriver.Chrome, *, requests_fail: bool = False) -> Iterator[Browser]:
    """Use the browser with an empty tab and a wide screen, and check that its console stays empty. With
    `requests_fail`, it may report failed requests."""
    browser = Browser(chromium)
    chromium.get("about:blank")
    # Discard the requests and console messages of earlier tests.
    browser.hosts()
    browser.complaints()
    try:
        yield browser
        assert [each for each in browser.complaints() if not (requests_fail and "Failed to load" in each)] == []
    finally:
        chromium.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
        chromium.get("about:blank")


def address_of(node: Dict) -> str:
    return str(node.status().address)


def time_out(*arguments: object, **options: object) -> None:
    raise ReadTimeout("the node has not answered")


def fail_jobs(d: Dict, prefix: str, count: int, error: str) -> None:
    jobs = d.queue(prefix)
    for number in range(count):
        jobs.put(number)
        jobs.get().fail(error)


def named_leader(rows: list[str]) -> list[str]:
    """Return the addresses in the rows that contain "leader"."""
    return [row.split()[0] for row in rows if "leader" in row]


@pytest.mark.exhaustive
def test_the_page_follows_the_death_of_the_leader(tmp_path: Path, chromium: webdriver.Chrome) -> None:
    """The page shows the members, the leader and a held lock. When the leader is killed, the page shows the next
    one, without a reload, an error or a request to another host."""
    # With this timeout, a busy machine causes no election. The followers still notice a killed leader at once.
    with three_served_nodes(tmp_path, flags="--election-timeout 5") as (nodes, urls), tab(chromium) as browser:
        leader = leader_of(urls)
        page_node = (leader + 1) % 3
        addresses = [str(status(url)["address"]) for url in urls]
        learner = {"address": free_addresses(1)[0], "join": addresses[leader], "voter": False}
        with ReplicatedDict[str, str](tmp_path / "holder", **learner) as holder:  # type: ignore[arg-type]
            held = holder.lock("backup", info="nightly")
            assert held.acquire()
            chromium.get(f"{urls[page_node]}/")
            browser.driver.execute_script("window.sameDocument = true")
            browser.shows("#locks tbody tr", "backup")
            browser.shows("#locks tbody tr", "nightly")
            wait_until(lambda: len(browser.texts("#members tbody tr")) == 4, "all members are there", 30)
            rows = browser.texts("#members tbody tr")
            assert {row.split()[0] for row in rows} >= {addresses[number] for number in range(3) if number != page_node}
            browser.shows("#members tbody tr", "this node")
            browser.shows("#members tbody td:last-child", " ms")
            assert named_leader(rows) == [addresses[leader]]
            assert browser.text("#state") == "live"
            browser.shows("#voter-count", "failure tolerance 1")

            nodes[leader].end(signal.SIGKILL)
            shown_leaders: list[str] = []

            def shows_another_leader() -> bool:
                shown_leaders[:] = named_leader(browser.texts("#members tbody tr"))
                assert len(shown_leaders) <= 1
                assert "not reach" not in browser.text("#notice")
                return bool(shown_leaders) and shown_leaders != [addresses[leader]]

            wait_until(shows_another_leader, "the page names another leader")
            elected = addresses[leader_of(urls)]
            assert shown_leaders == [elected]
            browser.shows("#elections li", elected)
            notice = f"no connection to {addresses[leader]}. Writes continue as long as 2 of the 3 voters"
            browser.shows("#notice", notice)
            browser.shows("#voter-count", "failure tolerance 0")
            assert browser.driver.execute_script("return window.sameDocument") is True
            assert browser.hosts() == {urls[page_node].removeprefix("http://")}
            held.release()

            # Kill the third voter, too. The node that serves the page is then alone.
            nodes[3 - leader - page_node].end(signal.SIGKILL)
            browser.shows("#notice", "No majority")
            wait_until(lambda: named_leader(browser.texts("#members tbody tr")) == [], "no leader is shown", 30)


@pytest.mark.exhaustive
def test_standbys_and_automatic_changes_are_shown(tmp_path: Path, chromium: webdriver.Chrome) -> None:
    """The page shows which member is a standby, and why the votes have moved. Standbys don't make a majority."""
    addresses = free_addresses(5)
    settings: dict[str, Any] = {"discover": addresses, "zone": "rack-1", "options": Options(durability="process")}
    with ExitStack() as stack:
        nodes = {
            address: stack.enter_context(ReplicatedDict(tmp_path / str(number), address=address, **settings))
            for number, address in enumerate(addresses)
        }
        wait_until(lambda: all(len(d.status().standbys) == 2 for d in nodes.values()), "all are members")
        page_node, closed_voter, third_voter = (each.address for each in nodes[addresses[0]].members() if each.voter)
        with serving(nodes[page_node]) as (port, _), tab(chromium) as browser:
            chromium.get(f"http://localhost:{port}/")
            browser.shows("#members-title", "the leader keeps 3 voters")
            assert sum("standby" in row for row in browser.texts("#members tbody tr")) == 2
            assert browser.text("#changes-card") == ""

            nodes[closed_voter].close()
            browser.shows("#changes li:first-child", f"{closed_voter} lost its vote, because it was closing")
            browser.shows("#changes li:last-child", f"became a voter, because {closed_voter} was closing")
            rows = browser.texts("#members tbody tr")
            assert any(closed_voter in row and "standby" in row for row in rows) and not any(
                "learner" in row for row in rows
            )
            assert all("rack-1" in row for row in rows) and browser.fits(360)

            promoted = nodes[page_node].status().member_changes[0].address
            for address in (third_voter, str(promoted)):
                runner_of(nodes[address]).close(farewell=False)
            browser.shows("#notice", "No majority: 1 of the 3 voters can be reached")


@pytest.mark.exhaustive
def test_figures_and_charts_show_what_there_is(d: Dict, port: int, chromium: webdriver.Chrome) -> None:
    """Large numbers fit into their boxes on any screen. If there were no writes, the page says so instead of showing
    their latency. The chart of writes begins when the node was opened."""
    fit = """
        document.querySelectorAll("#figures dd").forEach((each) => { each.textContent = "12,345,678,901" });
        return [...document.querySelectorAll("#figures div")].every((each) => each.scrollWidth <= each.clientWidth)
    """
    with tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#took-none", "No writes")
        browser.shows("#writes-chart .from", "1 min ago")
        for width in (360, 1040):
            assert browser.fits(width)
            assert browser.driver.execute_script(fit)
        d["k"] = 1
        browser.shows("#p50-now", "ms")
        assert not browser.driver.find_element(By.ID, "took-none").is_displayed()


@pytest.mark.exhaustive
def test_the_last_tile_is_never_alone_in_its_row(d, port, chromium):
    """On any screen, the last tile shares its row, with or without the tiles for the archive and the certificate."""
    is_alone = """
        const tiles = document.getElementById("figures");
        const alone = () => tiles.lastElementChild.offsetTop > tiles.lastElementChild.previousElementSibling.offsetTop;
        const optional = [["Archive", "up to date"], ["Certificate expires", "2030-12-31"]];
        const [archive, certificate] = optional.map((texts) => {
            const tile = tiles.lastElementChild.cloneNode(true);
            [tile.firstElementChild.textContent, tile.lastElementChild.textContent] = texts;
            return tile;
        });
        return [[], [archive], [certificate], [archive, certificate]].map((extra) => {
            tiles.append(...extra);
            const found = alone();
            extra.forEach((tile) => tile.remove());
            return found;
        });
    """
    with tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#figures", "Keys")
        for width in (360, 660, 800, 1040, 1280):
            assert browser.fits(width)
            assert chromium.execute_script(is_alone) == [False] * 4, width


@pytest.mark.exhaustive
def test_attached_processes_are_shown(tmp_path: Path, chromium: webdriver.Chrome) -> None:
    """The processes that share this node are listed as long as they are attached."""
    with (
        ReplicatedDict[str, Any](tmp_path / "d", options=OPTIONS, share=True) as d,
        serving(d) as (port, _),
        tab(chromium) as browser,
    ):
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#figures", "Keys")
        program = "from replidict import ReplicatedDict; d = ReplicatedDict.attach('d'); d['a'] = 1; input()"
        with subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path, stdin=subprocess.PIPE) as process:
            browser.shows("#clients tbody tr", f":{process.pid} python")
            assert browser.fits(360)
            process.communicate(b"\n")
        wait_until(lambda: len(browser.texts("#clients tbody tr")) == 1, "it is gone", 30)


@pytest.mark.exhaustive
def test_the_page_says_that_other_members_may_have_programs(tmp_path, chromium):
    """The page of a node without programs points to `replidict clients`, because other members may have some. Otherwise
    it would suggest that nobody uses the cluster."""
    with cluster(tmp_path, 2) as nodes, serving(nodes[0]) as (port, _), tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        wait_until(lambda: "none" in browser.text("#clients-title"), "the programs are shown", 30)
        assert "replidict clients" in browser.text("#clients-card")


def test_keys_are_browsed_and_values_read_on_request(d: Dict, port: int, chromium: webdriver.Chrome) -> None:
    """Keys are listed by prefix, page by page. A value is loaded when its key is opened, and always shown as text."""
    with tab(chromium) as browser:
        d.update({f"user/{number:03}": {"name": f"<b>User {number}</b>"} for number in range(40)})
        d.update({"other": "x", "a b/ü?#%": b"\x00\xff", "..": "dots"})
        d.set("user/000", "<img src=x onerror=alert(1)>", ttl=300)
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#figures", "43")
        assert browser.texts("#keys button") == []
        assert "only those that are strings" in browser.text("#keys-title")
        browser.type("#prefix", "user/")
        browser.click("#browse button")
        wait_until(lambda: len(browser.texts("#keys button")) == 30, "the first page is there", 30)
        browser.click("#more")
        wait_until(lambda: len(browser.texts("#keys button")) == 40, "so is the second", 30)
        assert browser.texts("#keys pre") == []

        # Open two values, and close the first again.
        browser.click("#keys li:nth-child(1) button")
        browser.shows("#keys pre", "<img src=x onerror=alert(1)>")
        browser.shows("#keys .value p", "expires in 4 min")
        browser.click("#keys li:nth-child(2) button")
        browser.shows("#keys pre", '"<b>User 1</b>"')
        browser.click("#keys li:nth-child(1) button")
        wait_until(lambda: len(browser.texts("#keys pre")) == 1, "it is closed again", 30)

        # Bytes are shown in hex. A browser can't request the key "..", so the page points to the command.
        for prefix, shown in (("a b", "00 ff"), ("..", "replidict get"), ("none", "")):
            browser.type("#prefix", prefix)
            browser.click("#browse button")
            if shown:
                browser.shows("#keys button", prefix)
                browser.click("#keys button")
                browser.shows("#keys .value", shown)
            else:
                browser.shows("#keys-note", "No matching keys.")
        assert browser.fits(360) and browser.fits(320)


@pytest.mark.exhaustive
def test_the_token_is_asked_for(d: Dict, chromium: webdriver.Chrome) -> None:
    """With a token, the page asks for it before it shows anything, says where to find it, and reports a wrong one. It
    keeps the token when it is reloaded, and never puts it into a URL."""
    token = "a-token-that-nobody-guesses"
    with serving(d, token=token) as (port, _), tab(chromium) as browser:
        d["secret"] = "kept"
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#token h2", "requires a token")
        browser.shows("#token", f"the file {TOKEN_FILE} in the node's directory")
        assert browser.text("#figures") == ""
        browser.type("#token-text", "a-wrong-token")
        browser.click("#token button")
        browser.shows("#token-problem", "does not accept")
        complained: list[str] = []

        def complains() -> bool:
            complained.extend(browser.complaints())  # this also removes them from the console
            return bool(complained)

        wait_until(complains, "the browser has logged the 401")
        assert len(complained) == 1
        browser.type("#token-text", token)
        browser.click("#token button")
        browser.shows("#figures", "Keys")
        browser.driver.refresh()
        browser.shows("#figures", "Keys")
        browser.click("#browse button")
        browser.shows("#keys button", "secret")
        assert token not in browser.driver.current_url


@pytest.mark.exhaustive
def test_an_access_token_sees_its_keys_until_it_ends(d: Dict, chromium: webdriver.Chrome) -> None:
    """The page works with an access token. Once that is revoked, the page asks for another."""
    d.update({"app/mine": 1, "other/theirs": 2})
    with serving(d, token=TOKEN) as (port, _), tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#token h2", "requires a token")
        browser.type("#token-text", d.create_token("app", read="app/"))
        browser.click("#token button")
        browser.shows("#figures", "Keys")
        browser.click("#browse button")
        browser.shows("#keys", "app/mine")
        assert "other/" not in browser.text("#keys")
        d.revoke_token("app")
        browser.shows("#token-problem", "does not accept")


@pytest.mark.exhaustive
def test_the_page_says_when_its_node_is_gone(d: Dict, chromium: webdriver.Chrome) -> None:
    """If the page can't reach its node, it says so, and recovers when the node is back. If the node has stopped, it
    says that."""
    with tab(chromium) as browser:
        with serving(d) as (port, _):
            chromium.get(f"http://localhost:{port}/")
            browser.shows("#state", "live")
            assert browser.texts("#notice") == [""]
        browser.shows("#notice", "Can't reach the node")
        with serving(d, port=port):
            browser.shows("#state", "live")
            assert browser.texts("#notice") == [""]
            d.close()
            browser.shows("#notice", "This node has stopped")
        chromium.get("about:blank")  # or the page keeps trying to connect, and logs each failure
        assert all("ERR_" in each for each in browser.complaints()), "only lost connections are logged"


@pytest.mark.exhaustive
def test_queues_schedules_and_failed_jobs_are_shown_as_text(d: Dict, port: int, chromium: webdriver.Chrome) -> None:
    """The page shows the counts of each queue, its schedules and the errors of failed jobs. HTML in names and errors is
    shown as plain text."""
    jobs = d.queue("<i>mail</i>/")
    error = "<img src=x onerror=alert(1)> " + "long" * 100
    jobs.put("bad")
    jobs.put("later", delay=3600)
    jobs.get().fail(error)
    jobs.schedule("<i>rare</i>", "job", every=9_000_000_000).close()
    with tab(chromium) as browser:
        chromium.get(f"http://127.0.0.1:{port}/")
        browser.shows("#failed tbody tr", error)
        assert browser.texts("#queues tbody tr")[0].split() == ["<i>mail</i>/", "0", "1", "0", "1"]
        browser.shows("#schedules tbody tr", "<i>rare</i>")
        # The schedule is next due in the year 2255.
        assert "2255" in browser.texts("#schedules tbody tr")[0]
        assert not browser.texts("#failed img, #queues i, #schedules i") and browser.fits(360)
        jobs.retry(1)
        wait_until(lambda: not browser.texts("#failed tbody tr"), "no job has failed", 30)


@pytest.mark.exhaustive
def test_prefixes_and_programs_are_shown_as_text(tmp_path, chromium, monkeypatch):
    """The page shows how much of its quota a prefix uses, and lists connected programs. HTML in a prefix or in a
    program's name is shown as plain text."""
    markup = "<img src=x><b>bold"
    monkeypatch.setattr(link, "program_name", lambda: markup)
    with (
        cluster(tmp_path, 1) as [node],
        ReplicatedDict.connect(node.status().address, timeout=60) as d,
        serving(node) as (port, _),
        tab(chromium) as browser,
    ):
        d[f"{markup}/key"] = bytes(90 * 1024)
        d.set_quota(f"{markup}/", 100 * 1024)
        chromium.get(f"http://localhost:{port}/")
        for text in (f"{markup}/", "90% of 100 KiB"):
            browser.shows("#prefixes tbody tr", text)
        browser.shows("#clients tbody tr", markup)
        assert "--filled: 90." in chromium.find_element(By.CSS_SELECTOR, "#prefixes .bar.late").get_attribute("style")
        assert not browser.texts("main img, main b") and browser.fits(360)


@pytest.mark.exhaustive
def test_the_share_of_a_growing_prefix_does_not_shrink_between_counts(d, port, chromium, monkeypatch):
    """The page compares a prefix's size at the last count with the dict's size at that time. So a prefix that holds all
    keys still shows 100% after the dict has grown."""
    # The keys are counted only once: the pause before the next count is practically endless.
    monkeypatch.setattr("replidict.http.prefixes.PAUSE_FACTOR", 1e12)
    d["cache/0"] = 0
    with tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#prefixes tbody tr", "cache/")
        d.update({f"cache/{number}": 0 for number in range(1234)})
        browser.shows("#figures", "1,234")
        assert "100%" in browser.text("#prefixes tbody tr")


# -- tokens -----------------------------------------------------------------------------------------------------------


def test_a_token_with_any_characters_is_checked(d, chromium):
    """A wrong token is refused and the form stays, whatever characters were pasted with it. The right one need not be
    ASCII."""
    with serving(d, token="pässword-€") as (port, _), tab(chromium, requests_fail=True) as browser:
        chromium.get(f"http://localhost:{port}/")
        for wrong in ("\N{LEFT DOUBLE QUOTATION MARK}token", "€", "to\N{ZERO WIDTH SPACE}ken", "to\0ken"):
            browser.enter_token(wrong)
            wait_until(lambda: "does not accept" in browser.text("#token"), f"{wrong!r} is refused", 30)
        chromium.refresh()
        browser.enter_token("pässword-€")
        browser.shows("#figures", "Keys")
        assert not browser.is_in_view("#token")


@pytest.mark.parametrize("length", [65_500, 70_000, 5_000_000])
def test_a_token_that_is_too_long_for_a_request_is_refused(d, chromium, length):
    """A token that doesn't fit into the headers is refused like any wrong one, and is not tried again."""
    with serving(d, token=TOKEN) as (port, _), tab(chromium, requests_fail=True) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.enter_token("x" * length)
        wait_until(lambda: "does not accept" in browser.text("#token"), "the token is refused", 30)
        assert browser.text("#state") == "locked" and not browser.is_in_view("#notice")


def test_a_prefix_that_is_too_long_for_a_request_does_not_end_the_token(d, chromium):
    """If the prefix is what makes a request too large, the page says why it has failed, and keeps its token."""
    with serving(d, token=TOKEN) as (port, _), tab(chromium, requests_fail=True) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.enter_token(TOKEN)
        browser.shows("#state", "live")
        chromium.execute_script("document.getElementById('prefix').value = 'x'.repeat(70_000)")
        browser.click("#browse button")
        browser.shows("#keys-note.bad", "too large")
        assert browser.text("#state") == "live"


def test_the_queues_of_others_do_not_crowd_out_the_failed_jobs_of_a_token(d, chromium):
    """The limit on failed jobs applies to those that the token may see."""
    for team in range(5):
        fail_jobs(d, f"hr/{team}/", 12, "confidential")
    fail_jobs(d, "shop/mail/", 3, "no such address")
    with serving(d, token=TOKEN) as (port, _), tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.enter_token(d.create_token("shop", read="shop/"))
        browser.shows("#state", "live")
        assert [each.strip() for each in browser.texts("#failed .error")] == ["no such address"] * 3
        assert browser.text("#failed-count") == "" and "confidential" not in chromium.page_source


@pytest.mark.parametrize("limit", ["MAX_QUEUES", "MAX_SCHEDULES"])
def test_the_queues_of_others_do_not_crowd_out_the_schedules_of_a_token(d, chromium, monkeypatch, limit):
    """The limits on queues and on schedules apply to those that the token may see."""
    monkeypatch.setattr(status_stream, limit, 2)
    for prefix in ("hr/1/", "hr/2/", "shop/mail/"):
        d.queue(prefix).schedule(f"for {prefix}", "job", every=9_000_000_000).close()
    with serving(d, token=TOKEN) as (port, _), tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.enter_token(d.create_token("shop", read="shop/"))
        browser.shows("#state", "live")
        assert "for shop/mail/" in browser.text("#schedules")
        assert browser.text("#schedules-count") == "" and "hr/" not in chromium.page_source


def test_nothing_remains_of_what_an_ended_token_could_see(d, chromium):
    """Once a token has ended, the page holds none of its data, not even hidden. The next token starts afresh."""
    d.update({"hr/salary": "confidential", "pub/menu": "soup"})
    with d.lock("hr/payroll"), serving(d, token=TOKEN) as (port, _), tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.enter_token(d.create_token("hr", write="hr/"))
        browser.shows("#locks", "hr/payroll")
        browser.list_keys("hr/")
        browser.shows("#keys", "hr/salary")
        browser.click("#keys button")
        browser.shows("#keys pre", "confidential")
        d.revoke_token("hr")
        wait_until(lambda: "does not accept" in browser.text("#token"), "the token is refused", 30)
        assert "hr/" not in chromium.page_source and "confidential" not in chromium.page_source

        browser.enter_token(d.create_token("pub", read="pub/"))
        browser.shows("#state", "live")
        browser.click("#browse button")
        browser.shows("#keys", "pub/menu")
        assert "hr/" not in chromium.page_source


def test_the_page_works_if_the_browser_blocks_its_storage(d):
    """Without `sessionStorage`, the page works as usual, but asks for the token again after a reload."""
    with serving(d, token=TOKEN) as (port, _), headless_chromium(blocks_storage=True) as driver, tab(driver) as browser:
        driver.get(f"http://localhost:{port}/")
        browser.enter_token(TOKEN)
        browser.shows("#figures", "Keys")
        driver.refresh()
        assert browser.is_in_view("#token")


# -- old and unknown data ---------------------------------------------------------------------------------------------


def test_the_lag_of_a_member_that_the_leader_has_never_heard_is_unknown(tmp_path, chromium):
    """A new leader knows neither how many entries its dead predecessor has, nor when that was last heard."""
    with cluster(tmp_path, options=OPTIONS) as nodes:
        leader = steady_leader(nodes)
        page_node = next(node for node in nodes if node is not leader)
        position = sorted(map(address_of, nodes)).index(address_of(leader))
        row = f"#members tbody tr:nth-child({position + 1})"
        with serving(page_node) as (port, _), tab(chromium) as browser:
            chromium.get(f"http://localhost:{port}/")
            browser.shows(row, "leader")
            runner_of(leader).close(farewell=False)

            def has_report_of_new_leader():
                rows = browser.texts("#members tbody tr")
                return named_leader(rows) not in ([], [address_of(leader)]) and " ms" in "".join(rows)

            wait_until(has_report_of_new_leader, "the new leader has reported a round trip", 30)
            behind, last_contact = browser.texts(f"{row} .number")[:2]
            assert (behind.strip(), last_contact.strip()) == ("\N{EN DASH}", "unreachable")


def test_a_node_that_is_cut_off_says_so_until_it_is_back(tmp_path, chromium):
    """The page of a node that can't reach the others warns that its copy may be old, and shows no lag of theirs."""
    with cluster(tmp_path, options=OPTIONS) as nodes, serving(nodes[0]) as (port, _), tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#members", " ms")
        wire_of(nodes[0]).cut(nodes[0].status().peers)
        browser.shows("#notice.bad", "This node is cut off")
        wait_until(lambda: browser.text("#members").count("unreachable") == 2, "the others are unreachable", 30)
        wire_of(nodes[0]).cut([])
        wait_until(lambda: not browser.is_in_view("#notice"), "the warning is gone", 30)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("absence", ["killed", "paused"])
def test_the_writes_that_a_node_has_missed_are_not_shown_as_new(tmp_path, chromium, absence):
    """While a follower catches up, its page shows no writes per second. Afterwards, it shows the new ones."""
    with three_served_nodes(tmp_path, flags="--election-timeout 5") as (nodes, urls):
        leader = leader_of(urls)
        follower = nodes[leader - 1]
        with (
            ReplicatedDict.connect(status(urls[leader])["address"], timeout=60) as d,
            tab(chromium, requests_fail=True) as browser,
        ):
            chromium.get(f"{urls[leader - 1]}/")
            browser.shows("#state", "live")
            if absence == "killed":
                follower.end(signal.SIGKILL)
            else:
                psutil.Process(follower.pid).suspend()
            for number in range(600):
                d[number] = number
            browser.shows("#state", "not connected")
            if absence == "killed":
                follower.start()
            else:
                psutil.Process(follower.pid).resume()
            browser.shows("#figures div:first-child", "600")

            def highest_rate():
                label = chromium.find_element(By.CSS_SELECTOR, "#writes-chart svg").get_attribute("aria-label")
                return 0 if label.endswith("none") else float(label.split()[-3])

            wait_until(lambda: d.increment("new writes") and highest_rate() > 0, "the chart has a write", 30)
            assert highest_rate() <= d["new writes"] < 300


def test_the_page_of_a_program_that_has_lost_its_node_is_not_live(tmp_path, chromium):
    """A connected program can serve the page while its node is down. Its data is then marked as old."""
    with (
        cluster(tmp_path, 1, options=OPTIONS) as [node],
        ReplicatedDict.connect(address_of(node)) as d,
        serving(d) as (port, _),
        tab(chromium) as browser,
    ):
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#state", "live")
        runner_of(node).close(farewell=False)
        browser.shows("#notice.bad", "is not connected to a node")
        assert browser.text("#state") == "no node" and browser.texts("#live.old")


@pytest.mark.exhaustive
def test_the_latency_of_earlier_writes_has_its_age(d, port, chromium, monkeypatch):
    """If nothing has been written lately, the page says how old the latency is that it shows."""
    d["key"] = 1
    recent = recent_of(d)
    earlier = dataclasses.replace(recent.counted[-1], ago=int(120 / recent.interval))
    quiet = dataclasses.replace(recent, known=recent.intervals, counted=(earlier,))
    monkeypatch.setattr(status_stream, "recent_of", lambda _: quiet)
    with tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#took-title", "on this node, 2 min 0 s ago")


def test_old_data_is_marked_wherever_the_page_is_scrolled_to(d, chromium):
    """When the node is gone, the data turns grey, and the notice with its age stays in view, even on a small screen."""
    with tab(chromium, requests_fail=True) as browser:
        with serving(d) as (port, _):
            chromium.get(f"http://localhost:{port}/")
            browser.shows("#figures", "Keys")
            assert browser.fits(320, 568)
            chromium.execute_script("scrollTo(0, document.body.scrollHeight)")
        browser.shows("#notice", "Can't reach the node")
        assert browser.is_in_view("#notice") and browser.is_in_view("#state") and browser.is_in_view("#browse")
        assert "The data below is from" in browser.text("#notice") and browser.fits(320, 568)
        assert chromium.find_element(By.ID, "live").value_of_css_property("filter") == "grayscale(1)"


def test_data_is_not_live_until_the_node_has_sent_new_data(d, port, chromium, monkeypatch):
    """A tab that was hidden marks its data as old. If the node can no longer be queried, it stays so, and the page
    reports that once the time of day has advanced, as it does while a computer sleeps."""
    with tab(chromium) as browser, EventSource(port, path="/live"):  # with this stream, the server goes on polling
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#state", "live")
        failures = []
        monkeypatch.setattr(status_stream.Live, "_describe", lambda _: failures.append(1) or time_out())
        wait_until(lambda: failures, "a query has failed")
        page = chromium.current_window_handle
        chromium.switch_to.new_window("tab")
        chromium.close()
        chromium.switch_to.window(page)
        browser.shows("#notice", "The data below is from")
        failures.clear()
        wait_until(lambda: len(failures) >= 2, "the server could have sent an event")
        assert browser.text("#state") != "live"
        chromium.execute_script("const now = Date.now; Date.now = () => now() + 3600_000")
        browser.shows("#state", "not connected")


def test_no_locks_are_denied_that_the_page_can_not_see(d, chromium, monkeypatch):
    """The page says that no locks are held only if it knows that: not if its token can't see them, and not if they
    can't be read."""
    with serving(d, token=TOKEN) as (port, _), tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        with d.lock("hr/payroll"):
            browser.enter_token(d.create_token("pub", read="pub/"))
            browser.shows("#state", "live")
            assert browser.text("#locks-none") == "The locks that are held are not visible here."
        browser.shows("#locks-none", "No locks are held.")
        monkeypatch.setattr(DictCore, "lock_infos", time_out)
        monkeypatch.setattr(ReplicatedDict, "queues", time_out)
        browser.shows("#notice", "The locks and queues can't be read")
        assert "can't be read" in browser.text("#locks-none")


# -- failures and cut-off lists ---------------------------------------------------------------------------------------


def test_each_reason_for_refused_writes_has_a_banner(tmp_path, chromium, monkeypatch):
    """A full dict has a red banner until keys are deleted. So do a full disk, a lack of memory, a leader that only
    this node can't reach, and a member with other data. None of them hides another."""
    options = Options(durability="process", max_dict_bytes=2**20)
    with ReplicatedDict(tmp_path / "d", options=options) as d, serving(d) as (port, _), tab(chromium) as browser:
        with pytest.raises(DictFull):
            for number in range(100):
                d[str(number)] = bytes(50_000)
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#notice.bad", "% full. Writes that don't fit are refused.")
        d.clear()
        wait_until(lambda: not browser.is_in_view("#notice"), "the banner is gone", 30)

        troubled = dataclasses.replace(d.status(), room_bytes=0, unreachable_leader="other:9001", differing=1)
        monkeypatch.setattr(ReplicatedDict, "status", lambda _: troubled)
        monkeypatch.setattr(MemoryGuard, "step", lambda guard, *_: setattr(guard, "refusal", "no memory"))
        for reason in ("The disk of this node is full", "short of memory", "can't reach the leader, other:9001"):
            browser.shows("#notice.bad", reason)
        browser.shows("#notice.bad", "differs from that of 1 other member")


@pytest.mark.exhaustive
def test_a_node_with_a_leader_and_room_says_why_it_still_takes_no_writes(tmp_path, chromium, monkeypatch):
    """The page has a banner if the disks of the other members are full, and if the node waits for something else, such
    as its copy of the dict, or further nodes after a restore."""
    with cluster(tmp_path, 2, options=OPTIONS) as nodes, serving(nodes[0]) as (port, _), tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#members", " ms")
        monkeypatch.setattr(core_of(nodes[1]).copy.engine.store, "has_room", lambda size=0: False)
        browser.shows("#notice.bad", "The disks of too many members are full")
        with pytest.raises(DiskFull):
            nodes[0]["key"] = "value"

        waiting = dataclasses.replace(nodes[0].status(), waiting_for="more nodes")
        monkeypatch.setattr(ReplicatedDict, "status", lambda _: waiting)
        browser.shows("#notice.bad", "This node is waiting for more nodes.")


def test_the_page_says_why_it_has_no_data_yet(d, chromium, monkeypatch):
    """If the node is down or has too many pages open, the page says so, and starts as soon as it can."""
    monkeypatch.setattr(status_stream, "MAX_PAGES", 0)
    with tab(chromium, requests_fail=True) as browser:
        with serving(d, token=TOKEN) as (port, _):
            chromium.get(f"http://localhost:{port}/")
        browser.enter_token(TOKEN)
        wait_until(lambda: "Can't reach the node" in browser.text("body"), "the reason is shown", 30)
        with serving(d, token=TOKEN, port=port):
            wait_until(lambda: "status pages are open" in browser.text("body"), "the next reason is shown", 30)
            monkeypatch.setattr(status_stream, "MAX_PAGES", 1)
            browser.shows("#state", "live")
            assert not browser.is_in_view("#notice")


def test_a_list_that_is_cut_off_says_so(d, port, chromium, monkeypatch):
    """The page says how many schedules there are, or that it has not looked at all queues. Failed jobs are counted even
    if none of them can be listed."""
    jobs = d.queue("mail/")
    for number in range(60):
        jobs.schedule(f"job {number}", "job", every=9_000_000_000).close()
    jobs.put("bad")
    jobs.get().fail("an error")
    monkeypatch.setattr(status_stream, "MAX_FAILED", 0)
    with tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#schedules-title", "50 of 60, the first")
        assert "0 of 1" in browser.text("#failed-title")
        monkeypatch.setattr(status_stream, "MAX_QUEUES", 0)
        browser.shows("#schedules-title", "not of all queues")


def test_the_page_says_that_it_lists_the_oldest_failed_jobs(d, port, chromium):
    """If not all failed jobs are listed, the page says which ones are."""
    fail_jobs(d, "mail/", 30, "an error")
    with tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#failed-title", "10 of 30")
        assert "oldest" in browser.text("#failed-title")
        assert [int(each) for each in browser.texts("#failed td:nth-child(2)")] == [*range(1, 11)]


def list_users_and_lose_the_node(d, chromium, browser):
    """Show the first keys under "users/", and then stop the server. Returns its port."""
    with serving(d) as (port, _):
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#state", "live")
        browser.list_keys("users/")
        browser.shows("#keys-note", "More are available")
    browser.shows("#state", "not connected")
    return port


def test_a_failure_of_more_is_shown_beside_the_button(d, chromium):
    """If the next keys can't be listed, the error is in view, however long the list is. It goes once they are."""
    d.update({f"users/{number:02}": number for number in range(70)})
    with tab(chromium, requests_fail=True) as browser:
        port = list_users_and_lose_the_node(d, chromium, browser)
        chromium.execute_script("scrollTo(0, document.body.scrollHeight)")
        browser.click("#more")
        browser.shows("#more + .bad", "Can't reach the node")
        assert browser.is_in_view("#more + .bad") and browser.fits(360)
        with serving(d, port=port):
            browser.click("#more")
            wait_until(lambda: len(browser.texts("#keys button")) == 60, "there are more keys", 30)
            assert browser.text("#more + .bad") == ""


def test_a_failed_request_for_keys_is_shown_where_it_was_made(d, chromium):
    """A value that can't be loaded has an error at its key. After a listing has failed, "More" continues the list that
    is shown."""
    d.update({f"users/{number:02}": number for number in range(40)} | {"x/key": 0})
    with tab(chromium, requests_fail=True) as browser:
        port = list_users_and_lose_the_node(d, chromium, browser)
        browser.click("#keys button")
        browser.shows("#keys .value", "Can't reach the node")
        browser.list_keys("x/")
        browser.shows("#keys-note", 'The keys under "x/" were not listed. Can\'t reach the node. 30 under "users/"')
        with serving(d, port=port):
            browser.shows("#state", "live")
            browser.click("#more")
            wait_until(lambda: len(browser.texts("#keys button")) > 30, "there are more keys", 30)
            assert browser.texts("#keys button") == [f"users/{number:02}" for number in range(40)]
            del d["users/39"]
            browser.click("#keys li:last-child button")
            browser.shows("#keys li:last-child", "no longer exists")


# -- text and links ---------------------------------------------------------------------------------------------------


def test_text_in_a_value_is_shown_as_it_was_written(d, port, chromium):
    """Text in any script is readable, and large numbers are exact. Only invisible characters are escaped."""
    d["key"] = {"city": "東京", "mood": "🚀", "größe": 2**70, "path": "C:\\u6771\\é", "odd": "\u202e\ud800\n"}
    expected = (
        r'{"city": "東京", "mood": "🚀", "größe": 1180591620717411303424, "path": "C:\\u6771\\é", '
        r'"odd": "\u202e\ud800\n"}'
    )
    with tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#state", "live")
        browser.list_keys("")
        browser.shows("#keys", "key")
        browser.click("#keys button")
        browser.shows("#keys pre", "city")
        assert browser.texts("#keys pre") == [expected]


def test_a_value_that_json_can_not_represent_is_shown_as_a_literal(d, port, chromium):
    """Such a value is shown as `replidict get` prints it, whatever its size, and as text."""
    values = {
        "codes": {404: "<b>not found</b>"},
        "limits": {"most": math.inf, "tags": ("größe", b"\xff")},
        "nan": math.nan,
        "squares": {number: {number**2} for number in range(5000)},
    }
    d.update(values)
    with tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#state", "live")
        for key, value in values.items():
            assert browser.value_of(key) == repr(value)
        assert not browser.texts("#keys b")


def test_the_page_points_to_the_command_for_a_value_that_could_pause_the_node(d, port, chromium):
    """While the cluster has access tokens, a large value that JSON can't represent is refused, not shown in part."""
    d.create_token("app", write="app/")
    d.update({"large": dict.fromkeys(range(10_000)), "small": {404: "not found"}})
    with tab(chromium, requests_fail=True) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#state", "live")
        assert browser.value_of("small") == "{404: 'not found'}"
        assert "replidict get" in browser.value_of("large")


JOINED = [
    "👩\u200d💻",
    "🏳\ufe0f\u200d🌈",
    "🏴\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f",  # the flag of Scotland
    "می\u200cرود",  # Persian
    "ශ්\u200dරී",  # Sinhala
]


@pytest.mark.parametrize("text", JOINED, ids=["joined", "with selector", "with tags", "Persian", "Sinhala"])
def test_an_invisible_character_that_shapes_its_text_is_not_escaped(d, port, chromium, text):
    """Keys, names and values show an emoji or a word with a joiner as it was written. So a key that is copied from the
    page works as a prefix."""
    d[text] = [text]
    with d.lock(text), tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#state", "live")
        browser.list_keys("")
        browser.shows("#keys-note", "1 shown")
        assert browser.texts("#keys button") == [text]
        assert browser.texts("#locks td:first-child")[0].strip() == text
        browser.click("#keys button")
        browser.shows("#keys pre", f'["{text}"]')


def test_a_joiner_that_changes_nothing_is_escaped(d, port, chromium):
    """A joiner or a tag can't make a second name that looks like the first."""
    shown_by_key = {
        "ad\u200dmin": r"ad\u200dmin",
        "ad\u200cmin": r"ad\u200cmin",
        "🚀\u200d🚀": r"🚀\u200d🚀",
        "🏴\U000e0061\U000e007f": r"🏴\udb40\udc61\udb40\udc7f",
        "می\u200c": r"می\u200c",
        "می\u200c\u200cرود": r"می\u200c\u200cرود",
        "در\u200cب": r"در\u200cب",  # this letter never joins the next one
    }
    d.update(dict.fromkeys(shown_by_key))
    with tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#state", "live")
        browser.list_keys("")
        browser.shows("#keys-note", "shown")
        assert browser.texts("#keys button") == [shown_by_key[key] for key in sorted(shown_by_key)]


def test_invisible_characters_in_names_are_escaped(d, port, chromium):
    """A key or a lock can't pass for another by hiding or reversing a part of its name."""
    d.update(dict.fromkeys(["a b", "a b\n", "a b\N{ZERO WIDTH SPACE}", "東京\U000e0041"], 0))
    with d.lock("photo\N{RIGHT-TO-LEFT OVERRIDE}gpj.exe"), tab(chromium) as browser:
        chromium.get(f"http://localhost:{port}/")
        browser.shows("#locks", r"photo\u202egpj.exe")
        browser.list_keys("")
        browser.shows("#keys", "東京")
        assert browser.texts("#keys button") == ["a b", r"a b\u000a", r"a b\u200b", r"東京\udb40\udc41"]
        browser.click("#keys li:nth-child(3) button")
        browser.shows("#keys pre", "0")


def test_a_link_with_a_query_opens_a_mounted_page_that_names_its_node(tmp_path, chromium):
    """The page works under a prefix of another application, whatever query a link has. Its title names the node."""
    with cluster(tmp_path, 1, options=OPTIONS) as [d], tab(chromium) as browser:
        d["a/b"] = "value"
        with serving_app(Starlette(routes=[Mount("/admin/store", asgi(d, token=TOKEN))])) as (port, _):
            chromium.get(f"http://localhost:{port}/admin/store?from=dashboard")
            assert chromium.title == f"localhost:{port} · replidict"
            browser.enter_token(TOKEN)
            browser.shows("#state", "live")
            assert chromium.title == f"{address_of(d)} · replidict"
            browser.list_keys("a/")
            browser.shows("#keys", "a/b")
            browser.click("#keys button")
            browser.shows("#keys pre", "value")
            chromium.get("about:blank")  # or the page reports that the server has stopped


# -- other pages ------------------------------------------------------------------------------------------------------


def test_a_page_of_another_site_can_not_write(d: Dict, port: int, chromium: webdriver.Chrome) -> None:
    """The browser's own headers tell a foreign page from one of the same origin."""
    script = "return fetch(arguments[0], arguments[1]).then(() => 0, () => 0)"
    for host in ("localhost", "127.0.0.1"):
        chromium.get(f"http://{host}:{port}/healthz")
        url = f"http://127.0.0.1:{port}/kv/{host}"
        chromium.execute_script(script, f"{url}/put", {"method": "PUT", "body": "value"})
        for mode in ("cors", "no-cors"):
            for headers in ({}, {"Content-Type": "application/json"}):
                options = {"method": "POST", "mode": mode, "headers": headers}
                chromium.execute_script(script, f"{url}?increment=1", options)
    assert d == {"127.0.0.1": 4, "127.0.0.1/put": "value"}


PAGE_THAT_AWAITS_THE_410 = """
function follow() {
  const source = new EventSource("/watch?prefix=flag");
  source.onmessage = (event) => (document.body.textContent = event.data);
  source.onerror = () => source.readyState === EventSource.CLOSED && follow();
  const load = async () => document.body.append(await (await fetch("/kv/flag")).text());
  source.addEventListener("open", load, {once: true});
}
follow();
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("script", [manual_block("new EventSource"), PAGE_THAT_AWAITS_THE_410], ids=["manual", "410"])
def test_a_page_recovers_from_a_restart(tmp_path: Path, chromium: webdriver.Chrome, script: str) -> None:
    """A page shows a change that the restarted node no longer has in its history, whether it handles `history-lost`,
    as the manual's example does, or only starts over when its `EventSource` is closed."""
    port = int(free_addresses(1)[0].rpartition(":")[2])
    browser = Browser(chromium)
    with ReplicatedDict(tmp_path / "d") as d:
        with serving(d, port=port):
            chromium.get(f"http://127.0.0.1:{port}/healthz")
            chromium.execute_script(script)
            # Firefox ignores the id of a heartbeat, so it can resume only after it has seen a change.
            wait_until(lambda: d.status().watchers == 1, "the page watches")
            d["flag"] = "first"
            browser.shows("body", "first")
        d["flag"] = "missed"
    with ReplicatedDict(tmp_path / "d") as d, serving(d, port=port):
        browser.shows("body", "missed")
        wait_until(lambda: d.status().watchers == 1, "the page watches again")
        d["flag"] = "last"
        browser.shows("body", "last")
        chromium.get("about:blank")
