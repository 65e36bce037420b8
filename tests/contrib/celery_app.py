"""The Celery app of the tests with real beats. Its broker is the working directory: each message is a file."""

import json
import os

from celery import Celery
from celery.beat import BeatLazyFunc
from celery.schedules import schedule


class Every(schedule):
    """An interval that remembers from which last run it has counted. That time identifies the run that is due."""

    def is_due(self, last_run_at):
        self.counted_from = last_run_at.timestamp()
        return super().is_due(last_run_at)


def entry(name, seconds):
    every = Every(seconds)
    return {"task": name, "schedule": every, "args": [BeatLazyFunc(lambda: every.counted_from)]}


app = Celery("shop", broker="filesystem://")
app.conf.update(
    broker_transport_options={"data_folder_in": "unused", "data_folder_out": "sent"},
    beat_replidict=json.loads(os.environ["BEAT_REPLIDICT"]),
    beat_schedule={name: entry(name, seconds) for name, seconds in json.loads(os.environ["INTERVALS"]).items()},
    result_expires=None,  # otherwise beat also sends its own cleanup task, at 4:00 UTC
    worker_enable_remote_control=False,
)
