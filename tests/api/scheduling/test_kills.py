"""Three real processes share a schedule, and are killed."""

import os
import random
import time

import pytest

from tests.support.clusters import wait_until
from tests.support.processes import processes, start_all
from tests.support.tiers import EFFORT

pytestmark = pytest.mark.slow

KILLS = 2 * EFFORT
MODULE = "tests.support.schedules"


@pytest.mark.exhaustive
def test_kills_put_no_time_twice_and_lose_none(tmp_path):
    """A schedule puts exactly one job for each minute, although a node is killed just as a job is due. The kills hit
    the leader and a follower in turn."""
    # The size of this file is the time, in minutes, for the schedules in all node processes.
    (clock := tmp_path / "clock").touch()
    minute = 0

    def advance():
        nonlocal minute
        os.truncate(clock, minute := minute + 1)

    def wait_for_job(node):
        wait_until(lambda: minute in (node.call("run", MODULE, "jobs_in").value or ()), f"job {minute} is put")

    with processes(tmp_path, on_open=[(MODULE, "follow_file", str(clock))]) as nodes:
        for kill in range(KILLS):
            advance()
            wait_for_job(nodes[0])
            # Move the victim to the front: the leader in even rounds, and a follower in odd ones.
            nodes.sort(key=lambda node: node.status()["is_leader"], reverse=kill % 2 == 0)
            advance()
            time.sleep(random.uniform(0, 0.03))
            nodes[0].kill()
            wait_for_job(nodes[1])
            start_all(nodes)
        advance()
        for node in nodes:
            wait_for_job(node)
            assert node.do("run", MODULE, "jobs_in") == list(range(1, minute + 1))
