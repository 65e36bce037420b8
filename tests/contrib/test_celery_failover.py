"""Real `celery beat` processes, which are killed, paused and stopped."""

import base64
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from itertools import pairwise
from typing import NamedTuple

import pytest

from replidict import ReplicatedDict
from tests.support.clusters import free_addresses, wait_until
from tests.support.processes import ROOT
from tests.support.share import left_nothing_behind

pytestmark = [pytest.mark.exhaustive, pytest.mark.skipif(sys.platform == "win32", reason="needs SIGSTOP and fork")]

TTL = 10.0
"""The default."""

INTERVALS = {"often": 0.25, "seldom": 12.0}
"""No sender lasts as long as the second interval, so that task is sent only if its schedule never restarts."""

SCHEDULER = "replidict.contrib.celery:Scheduler"


class Run(NamedTuple):
    sent_at: float
    task: str
    counted_from: float


class Beat:
    """A Celery process with its own folder."""

    def __init__(self, folder, setting, command=("beat", "-S", SCHEDULER)):
        self.folder = folder
        self.setting = setting
        self.command = command
        for name in ("sent", "unused"):
            (folder / name).mkdir(parents=True)
        self.start()

    def start(self):
        variables = {"BEAT_REPLIDICT": json.dumps(self.setting), "INTERVALS": json.dumps(INTERVALS)}
        with (self.folder / "log").open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "celery", "-A", "tests.contrib.celery_app", *self.command, "-l", "info"],
                cwd=self.folder,
                env=os.environ | variables | {"PYTHONPATH": str(ROOT)},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def logged(self, text):
        log = (self.folder / "log").read_text()
        assert self.process.poll() is None, log
        return log.count(text)

    def runs(self):
        for file in (self.folder / "sent").iterdir():
            if data := file.read_bytes():  # a file is empty until the message is written
                message = json.loads(data)
                [counted_from], *_ = json.loads(base64.b64decode(message["body"]))
                yield Run(file.stat().st_mtime, message["headers"]["task"], counted_from)


def first_to_send(beats, after):
    """Wait until one of the beats sends a run after that time. Returns the beat, and how long that took."""

    def found():
        return [(run.sent_at - after, n) for n, beat in enumerate(beats) for run in beat.runs() if run.sent_at > after]

    wait_until(lambda: time.sleep(0.1) or bool(found()), "a run is sent")
    seconds, number = min(found())
    return beats[number], seconds


def test_the_sender_is_killed_and_paused_again_and_again(tmp_path):
    """The sending beat is repeatedly killed, paused or stopped, and another one takes over within the ttl. No run is
    sent twice, and no schedule restarts or catches up in a burst."""
    addresses = free_addresses(3)
    with ExitStack() as stack:
        beats = []
        for number, address in enumerate(addresses):
            # Without `share`, a signal hits the node too, as if the whole machine had failed.
            setting = {"path": "beat", "address": address, "peers": addresses, "share": False}
            beats.append(Beat(tmp_path / str(number), setting))
            stack.callback(beats[-1].kill)
        wait_until(lambda: all(beat.logged("the sender") for beat in beats), "all beats have started")
        sender, _ = first_to_send(beats, time.time())
        faults = [signal.SIGKILL, signal.SIGSTOP] * 3 + [signal.SIGTERM]
        for fault in faults:
            failed = sender
            at = time.time()
            standbys = failed.logged("stands by")
            failed.process.send_signal(fault)
            sender, seconds = first_to_send([beat for beat in beats if beat is not failed], at)
            assert seconds <= TTL, f"after {fault.name}"

            # Resume or restart the failed beat, and wait until it logs that it stands by.
            if fault is signal.SIGSTOP:
                failed.process.send_signal(signal.SIGCONT)
            else:
                assert failed.process.wait(60) == (0 if fault is signal.SIGTERM else -signal.SIGKILL)
                failed.start()
                standbys = 0
            wait_until(lambda beat=failed, before=standbys: beat.logged("stands by") > before, "the beat is back")
        ended = time.time()

    # Check the runs that all beats together have sent for each task.
    for task, interval in INTERVALS.items():
        times = sorted(run.counted_from for beat in beats for run in beat.runs() if run.task == task)
        assert len(times) == len(set(times)) >= 2, "a run was sent twice"
        gaps = [later - earlier for earlier, later in pairwise(times)]
        assert min(gaps) >= interval - 0.001, "a burst"
        # A kill may lose one run, which doubles a gap. The last time is that of the last run but one.
        assert max(gaps) <= 2 * (interval + TTL) and ended - times[-1] <= 3 * (interval + TTL)
        assert sum(gap > interval + TTL for gap in gaps) <= faults.count(signal.SIGKILL)


def test_a_beat_that_is_embedded_in_a_worker_hands_over_to_a_connected_one(tmp_path):
    """A beat that `worker -B` runs in a forked process resigns when the worker stops, and a connected beat
    takes over."""
    member, embedded = free_addresses(2)
    with ExitStack() as stack:
        d = stack.enter_context(ReplicatedDict(tmp_path / "member", address=member, timeout=60))
        setting = {"path": "beat", "address": embedded, "join": member, "voter": False, "ttl": 3600, "timeout": 60}
        worker = Beat(tmp_path / "worker", setting, ("worker", "-B", "-c", "1", "--scheduler", SCHEDULER))
        stack.callback(wait_until, lambda: left_nothing_behind(worker.folder / "beat"), "the node process has exited")
        stack.callback(worker.kill)
        first_to_send([worker], 0)
        connected = Beat(tmp_path / "connected", {"connect": member})
        stack.callback(connected.kill)
        wait_until(lambda: connected.logged("stands by") > 0, "the second beat has started")
        assert list(connected.runs()) == []
        worker.process.terminate()
        first_to_send([connected], 0)
        assert worker.process.wait(60) == 0
        assert f":{connected.process.pid}:" in d.get("celery/shop/sender", linearizable=True)
