"""Queues in a cluster that still has a member of release 0.3.0, and after that member's upgrade."""

from __future__ import annotations

import json
from typing import Any

import pytest

from replidict import NotCommitted, ReplicatedDict
from replidict.command.formats.exports import BEGIN, END
from tests.compat import old_release
from tests.support.clusters import free_addresses, wait_until
from tests.support.command import run
from tests.support.processes import ROOT, Process

pytestmark = pytest.mark.slow


def test_new_calls_are_refused_until_the_last_member_is_upgraded(tmp_path):
    """Meanwhile, the old calls work, and both releases have the same state. The queue then carries on."""
    here, there = free_addresses(2)
    old = Process(tmp_path / "old", there, [here])
    old.tree = old_release.sources("0.3.0")
    try:
        old.start()
        with ReplicatedDict[Any, Any](tmp_path / "new", address=here, peers=[there], timeout=60) as d:
            jobs, audit = d.queue("q/"), d.stream("s/")
            jobs.put("x"), jobs.put("y", priority=1), jobs.put("z", delay=3600), audit.append("a")
            with pytest.raises(ZeroDivisionError), jobs.get():
                raise ZeroDivisionError
            job = jobs.get()
            for call in (
                lambda: jobs.put("u", unique="u"),
                lambda: d.transact(lambda t: jobs.put("t", t)),
                lambda: d.transact(lambda t: audit.append("t", t)),
                d.queue("q/", max_attempts=1).get,
                d.queue("q/", time_limit=1).get,
                lambda: job.fail("no"),
                lambda: job.give_back(count=False),
                lambda: jobs.retry(1),
                lambda: jobs.cancel(1),
                jobs.destroy,
                audit.destroy,
            ):
                with pytest.raises(NotCommitted, match=f"{there} runs replidict 0.3.0: upgrade"):
                    call()
            entry = {"key": "r/0000000000000001", "value": 1, "job": {"priority": 1}}
            refused = run(d, "import", "-", given="\n".join(map(json.dumps, (BEGIN, entry, END))).encode())
            assert "upgrade the members. Nothing was changed" in refused.stderr
            assert jobs.counts() == (1, 1, 1, 0) and job.attempts == 2
            index = d.status().applied_index
            wait_until(lambda: old.status()["digest_index"] == d.status().digest_index >= index, "both have a digest")
            wait_until(lambda: old.status()["digest"] == d.status().digest, "the digests are equal")
            job.done()
            old.close()
            old.tree = ROOT
            old.start()
            wait_until(lambda: d.status().feature_level == 4, "the level has risen")
            with pytest.raises(ZeroDivisionError), d.queue("q/", max_attempts=1).get():
                raise ZeroDivisionError
            assert [job[1:3] for job in jobs.scan()] == [("y", "failed"), ("z", "delayed")]
    finally:
        old.kill()
