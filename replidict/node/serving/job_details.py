"""Converts between a job's record in the state machine and its `JobDetails` in a listing or an export."""

from replidict.fsm import commands as cmd
from replidict.fsm.queues import DIGITS, JobRecord, is_numbered
from replidict.local_copy.leases import milliseconds
from replidict.messages.client_messages import JobDetails
from replidict.text import brief


def details_of(job: JobRecord, now: int) -> JobDetails:
    """Describe a job. `now` is the cluster's time."""
    delay = max(job.due - now, 0) / 1000 if job.state == "delayed" else 0.0
    return JobDetails(job.state, job.priority, delay, job.attempts, job.unique, job.error)


def import_command(key: object, job: JobDetails) -> cmd.ImportJob:
    """Return the write that makes a job of this key. A running job waits again, because its worker stays behind."""
    if not isinstance(key, str) or not is_numbered(key):
        raise ValueError(f"{brief(key)} is not the key of a job, which is a queue's prefix followed by {DIGITS} digits")
    rest_ms = milliseconds(job.delay) if job.delay else 0
    failed = job.state == "failed"
    prefix = key[:-DIGITS]
    number = int(key[-DIGITS:])
    return cmd.ImportJob(prefix, number, job.priority, rest_ms, job.attempts, failed, job.unique, job.error)
