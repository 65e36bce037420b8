"""Three processes, each with a node and a scheduler that has default settings. Their leader is killed repeatedly."""

import datetime as dt
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack

import pytest
from apscheduler.schedulers.background import BackgroundScheduler

from replidict import ReplicatedDict
from replidict.contrib.apscheduler import ReplidictJobStore
from replidict.testing.cluster import free_addresses
from tests.support.clusters import wait_until
from tests.support.serving import environment

PROGRAM = """
import os, sys
from apscheduler.events import EVENT_JOB_EXECUTED, EVENT_JOB_MISSED
from apscheduler.schedulers.background import BackgroundScheduler
from replidict.contrib.apscheduler import ReplidictJobStore

def note(event):
    outcome = "ran" if event.code == EVENT_JOB_EXECUTED else "missed"
    with open("runs", "a") as file:
        file.write(f"{event.job_id} {event.scheduled_run_time.timestamp()} {outcome} {os.getpid()}\\n")

scheduler = BackgroundScheduler(timezone="UTC", jobstores={"default": ReplidictJobStore(sys.argv[1])})
scheduler.add_listener(note, EVENT_JOB_EXECUTED | EVENT_JOB_MISSED)
scheduler.start()
sys.stdin.read()
"""

KILLS = 5
SECOND = dt.timedelta(seconds=1)
WITHIN = 90


@pytest.mark.exhaustive
def test_each_due_time_runs_once_through_five_kills_of_the_leader(tmp_path):
    """After each kill, one-off jobs and a recurring one fall due during the takeover, and for a while after it. The
    leader is killed while it is idle: a job that it has just started may run twice, as the guide says."""
    addresses = free_addresses(3)
    log = tmp_path / "runs"
    log.touch()
    processes = {}
    expected = []

    def start(address):
        folder = tmp_path / f"node{addresses.index(address)}"
        url = f"replidict://{folder}?address={address}&discover={','.join(addresses)}&voter_count=3"
        command = [sys.executable, "-c", PROGRAM, url]
        process = subprocess.Popen(command, cwd=tmp_path, env=environment({}), stdin=subprocess.PIPE)
        stack.enter_context(process)
        stack.callback(process.kill)
        processes[process.pid] = process, address

    def runs():
        return [line.split() for line in log.read_text().splitlines()]

    def wait_for_all_runs():
        wait_until(lambda: len(runs()) >= len(expected) and not web.get_jobs(), "all jobs are handled", WITHIN)

    def add_job(name, first, repeats=0):
        """Add a job that is due at `first`, and then `repeats` more times."""
        times = [first + number * SECOND for number in range(repeats + 1)]
        expected.extend((name, str(each.timestamp()), "ran") for each in times)
        if repeats:  # by default, APScheduler would merge the runs of a takeover into one
            web.add_job(
                "os:getpid", "interval", id=name, seconds=1, start_date=first, end_date=times[-1], coalesce=False
            )
        else:
            web.add_job("os:getpid", "date", id=name, run_date=first)

    with ExitStack() as stack:
        for address in addresses:
            start(address)
        d = stack.enter_context(ReplicatedDict.connect(addresses, timeout=WITHIN))
        web = BackgroundScheduler(timezone="UTC", jobstores={"default": ReplidictJobStore(d)})
        web.start(paused=True)
        stack.callback(web.shutdown)
        wait_until(lambda: d.status().waiting == 2, "all schedulers are candidates", WITHIN)
        add_job("first", dt.datetime.now(dt.UTC))
        wait_for_all_runs()

        for kill in range(KILLS):
            wait_until(lambda: d.status().waiting == 2, "all schedulers are candidates", WITHIN)
            first = dt.datetime.now(dt.UTC).replace(microsecond=0) + 4 * SECOND
            add_job(f"{kill}/often", first, repeats=12)
            for number in range(24):
                add_job(f"{kill}/{number}", first + number * SECOND / 2)
            leader, address = processes[int(runs()[-1][-1])]
            leader.kill()
            leader.wait()
            start(address)
            wait_for_all_runs()

    assert Counter(tuple(run[:3]) for run in runs()) == Counter(expected)
    assert len({run[-1] for run in runs()}) == KILLS + 1
