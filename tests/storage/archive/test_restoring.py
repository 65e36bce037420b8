"""A restore says how late the deadlines of an old state will be."""

import json
import time
from functools import partial

import pytest

from replidict import ReplicatedDict
from replidict.local_copy.dict_copy import DictCopy
from replidict.node.lifecycle import node_runner
from tests.support.clusters import QUICK
from tests.support.command import stdout_of

WEEK = 7 * 86400

WITH_DEADLINE = {
    "ttl": lambda d: d.set("session", 1, ttl=600),
    "expiring token": lambda d: d.create_token("guest", read="", ttl=600),
    "delayed job": lambda d: d.queue("jobs/").put(1, delay=600),
}


def without_deadline(d):
    d.set("present", 1, lease=d.lease(ttl=600))
    d.create_token("staff", read="")
    d.queue("jobs/").put(1, priority=1)


@pytest.fixture
def save(tmp_path, monkeypatch):
    """Return a function that fills a dict some seconds ago, and leaves its directory, an archive and a backup."""

    def save(fill, seconds_ago):
        def wall_clock():
            return time.time() - seconds_ago

        monkeypatch.setattr(DictCopy, "wall_clock", staticmethod(wall_clock))
        monkeypatch.setattr(node_runner, "Uploader", partial(node_runner.Uploader, now=wall_clock))
        with ReplicatedDict(tmp_path / "node", archive=tmp_path / "archive", options=QUICK) as d:
            fill(d)
            d.backup(tmp_path / "backup")
        return [tmp_path / name for name in ("node", "archive", "backup")]

    return save


@pytest.mark.parametrize("kind", WITH_DEADLINE)
def test_each_kind_of_deadline_is_reported(save, caplog, kind):
    """That holds for every source."""
    for source in save(WITH_DEADLINE[kind], WEEK):
        caplog.clear()
        ReplicatedDict.restore(source, source.with_suffix(".new"))
        assert "about 7 days late" in caplog.text


@pytest.mark.parametrize(
    ("fill", "seconds_ago"),
    [(without_deadline, WEEK), *((WITH_DEADLINE["ttl"], seconds) for seconds in (3400, -WEEK, time.time() - WEEK))],
    ids=["no deadline", "recent", "clock ahead", "clock not set"],
)
def test_other_restores_are_silent(save, caplog, fill, seconds_ago):
    """Nothing will be late by much, or the state's age is unknown."""
    for source in save(fill, seconds_ago):
        ReplicatedDict.restore(source, source.with_suffix(".new"))
    assert "delayed jobs" not in caplog.text


def test_the_warning_changes_neither_the_status_nor_the_json(save, tmp_path, caplog):
    """Scripts that restore keep working."""
    save(WITH_DEADLINE["ttl"], 3700)
    printed = stdout_of("", "restore", tmp_path / "archive", tmp_path / "new", "--json")
    assert json.loads(printed) == {"done": True, "path": str(tmp_path / "new"), "address": None}
    assert "minutes late" in caplog.text
