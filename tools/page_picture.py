"""Makes `docs/page.png`, the picture of the status page: `python -m tools.page_picture`.

It takes five minutes. It needs Chromium, and a machine that is otherwise idle.
"""

import base64
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from selenium import webdriver

from tests.support.browser import headless_chromium
from tests.support.serving import ROOT, leader_of, three_served_nodes

WIDTH = 1040

WORKER = """
import math, random, sys, threading, time
from replidict import ReplicatedDict, ReplidictError

d = ReplicatedDict("node2.replidict", share=True)
name, info = [("reports/nightly", "since 02:00"), ("deploy", "release 4.2"), ("deploy", "")][int(sys.argv[1])]
lock = d.lock(name, info=info)
threading.Thread(target=lock.acquire, daemon=True).start()
watch = d.watch(prefix="settings/")
prefix, size = [("reports/", 40), ("sessions/", 200), ("cache/", 1500)][int(sys.argv[1])]
d.set_quota("cache/", 4 * 2**20, evict=True)
d.set_quota("sessions/", 8 * 2**20)
while True:
    try:
        d.set(f"{prefix}{random.randrange(5000):04}", bytes(size), ttl=900)
    except ReplidictError:
        pass
    time.sleep(random.expovariate(1 + 60 * (1.3 + math.sin(time.time() / 23) + 0.3 * math.sin(time.time() / 5))))
"""


def take(driver: webdriver.Chrome, to: Path) -> None:
    """Take a picture of the page, down to the list of the last elections."""
    driver.execute_cdp_cmd(
        "Emulation.setDeviceMetricsOverride",
        {"width": WIDTH, "height": 1800, "deviceScaleFactor": 1, "mobile": False},
    )
    time.sleep(3)
    end = "return document.getElementById('elections').parentElement.getBoundingClientRect().bottom"
    clip = {"x": 0, "y": 0, "width": WIDTH, "height": int(driver.execute_script(end)) + 8, "scale": 1}
    to.write_bytes(base64.b64decode(driver.execute_cdp_cmd("Page.captureScreenshot", {"clip": clip})["data"]))


def main(seconds: float = 300.0) -> None:
    """Run three nodes, and three processes that share one of them. Halfway, kill the leader to cause an election."""
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as end:
        nodes, urls = end.enter_context(three_served_nodes(Path(scratch), flags="--election-timeout 2"))
        for number, script in enumerate(["reports.py", "shop.py", "crawler.py"]):
            Path(scratch, script).write_text(WORKER)
            worker = subprocess.Popen([sys.executable, script, str(number)], cwd=scratch)
            end.callback(worker.wait)
            end.callback(worker.kill)
            time.sleep(1)
        time.sleep(seconds / 2)
        leader = nodes[leader_of(urls)]
        leader.end(signal.SIGKILL)
        leader.start()
        # Start the browser long before the picture, because starting it keeps both processors busy.
        driver = end.enter_context(headless_chromium())
        driver.get(urls[1])
        time.sleep(seconds / 2)
        take(driver, ROOT / "docs" / "page.png")


if __name__ == "__main__":
    main(*map(float, sys.argv[1:]))
