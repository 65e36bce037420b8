"""The command `jobs`, which lists queues and their jobs, and retries or cancels a job."""

from collections.abc import Iterator
from typing import Literal, get_args

import click

from replidict.api.queues import JobCounts
from replidict.api.scheduling.records import decode_record, describe_schedule, records_of
from replidict.cli.literals import hint_at_prefix, json_field, shown, utf8, value_cell
from replidict.cli.options import NodeOptions, as_json_option, node_options, unknown_if_interrupted
from replidict.cli.output import Failure, print_json, print_result, print_table, progress
from replidict.client.rpc import Client
from replidict.errors import EncodingError
from replidict.fsm.queues import DIGITS, JobState
from replidict.fsm.values.codec import LABEL, decode
from replidict.messages import client_messages as msg
from replidict.messages.peer_messages import NUMBER_MAX
from replidict.text import brief, counted, shortened

PREFIX_MAX = 1000
"""How many characters the prefix of a queue may have."""

SHOWN = 10
"""How many queues a hint names."""


def _number_or_all(text: str) -> int | Literal["all"]:
    if text == "all":
        return "all"
    if not text.isdecimal() or int(text) > NUMBER_MAX:
        raise click.BadParameter(f"{brief(text)} is neither the number of a job nor 'all'")
    return int(text)


@click.command()
@click.argument("prefix", type=utf8, required=False)
@click.option(
    "--state", type=click.Choice(get_args(JobState)), metavar="STATE",
    help="Only waiting, delayed, running or failed jobs.",
)  # fmt: skip
@click.option("--retry", type=_number_or_all, metavar="NUMBER|all", help="Make this failed job, or all, wait again.")
@click.option("--cancel", type=click.IntRange(0, NUMBER_MAX), metavar="NUMBER", help="Remove this job.")
@as_json_option
@node_options
def jobs(
    prefix: str | None,
    state: JobState | None,
    retry: int | Literal["all"] | None,
    cancel: int | None,
    as_json: bool,
    node: NodeOptions,
) -> None:
    """List, retry or cancel the jobs of a queue.

    PREFIX is the prefix of the queue, such as mail/. The list ends with the queue's schedules. Without PREFIX, all
    queues are listed. If there is no job to retry or cancel, the exit status is 1.
    """
    if prefix is None:
        if (state, retry, cancel) != (None, None, None):
            raise click.UsageError("--state, --retry and --cancel need the PREFIX of a queue")
        with node.open_dict() as d:
            d.barrier()
            _print_queues(d.queues(), as_json)
        return
    if not 0 < len(prefix) <= PREFIX_MAX:
        raise click.UsageError(f"PREFIX must have 1 to {PREFIX_MAX} characters")
    if sum(option is not None for option in (state, retry, cancel)) > 1:
        raise click.UsageError("give only one of --state, --retry and --cancel")
    hint_at_prefix(prefix)
    with node.connector()() as client, unknown_if_interrupted(client):
        if retry == "all":
            _retry_all(client, prefix, as_json)
        elif retry is not None:
            _change_job(client, prefix, retry, "retry", as_json)
        elif cancel is not None:
            _change_job(client, prefix, cancel, "cancel", as_json)
        else:
            _list_jobs(client, prefix, state, as_json)


def _print_queues(queues: dict[str, JobCounts], as_json: bool) -> None:
    if as_json:
        print_json({"queues": [{"prefix": prefix, **counts._asdict()} for prefix, counts in queues.items()]})
    else:
        print_table(["queue", *JobCounts._fields], [(_cell(prefix), *counts) for prefix, counts in queues.items()])


def _change_job(client: Client, prefix: str, number: int, change: Literal["retry", "cancel"], as_json: bool) -> None:
    was_changed = client.request(msg.ChangeJobRequest, prefix, number, change).held
    if was_changed or as_json:
        outcome = "is waiting again" if change == "retry" else "is cancelled"
        print_result(as_json, {"done": was_changed}, f"job {number} of {prefix!r} {outcome}")
    if not was_changed:
        _hint_at_queues(client, prefix)
        kind = "failed job" if change == "retry" else "job"
        raise Failure(f"the queue {prefix!r} has no {kind} {number}")


def _retry_all(client: Client, prefix: str, as_json: bool) -> None:
    """Retry the jobs that have failed by now, once each."""
    numbers = [number for number, _, _ in _jobs_of(client, prefix, "failed")]
    count = 0
    with progress("Retrying") as show:
        for done, number in enumerate(numbers, 1):
            count += client.request(msg.ChangeJobRequest, prefix, number, "retry").held  # True if it was retried
            show(done / len(numbers))
    if count or as_json:
        text = f"{counted(count, 'job')} of {prefix!r} {'is' if count == 1 else 'are'} waiting again"
        print_result(as_json, {"done": count > 0, "jobs": count}, text)
    if not count:
        _hint_at_queues(client, prefix)
        raise Failure(f"the queue {prefix!r} has no failed job")


def _list_jobs(client: Client, prefix: str, state: JobState | None, as_json: bool) -> None:
    """Print the jobs of a queue, or those in one state. Without `state`, also print its schedules."""
    listed_jobs = [*_jobs_of(client, prefix, state)]
    schedules = _read_schedules(client, prefix) if state is None else []
    if not listed_jobs and not schedules:
        _hint_at_queues(client, prefix)
    if as_json:
        result: dict[str, object] = {"jobs": [_job_as_json(*each) for each in listed_jobs]}
        if state is None:
            result["schedules"] = schedules
        print_json(result)
        return
    rows = [
        (number, job.state, job.attempts, job.priority, _cell(job.unique), value_cell(value, 40), _cell(job.error))
        for number, value, job in listed_jobs
    ]
    print_table(["number", "state", "attempts", "priority", "unique", "value", "error"], rows)
    if schedules:
        click.echo()
        print_table(["schedule", "when", "last", "next"], [[*map(_cell, each.values())] for each in schedules])


def _jobs_of(client: Client, prefix: str, state: JobState | None) -> Iterator[tuple[int, bytes, msg.JobDetails]]:
    """Yield the number, the encoded value and the details of each job."""
    for part in client.stream(msg.ListJobsRequest, prefix, state):
        for entry in part.entries:
            number = int(decode(entry.key)[-DIGITS:])
            yield number, entry.value or b"", entry.job or msg.JobDetails()


def _read_schedules(client: Client, prefix: str) -> list[dict[str, str | None]]:
    """Describe the schedules. Each record is read by itself, because a listing can't tell a value that fails to
    decode from the record of a custom codec."""
    records_prefix = records_of(prefix)
    parts = client.stream(msg.ListKeysRequest, records_prefix, after=None, limit=msg.PAGE_MAX, linearizable=False)
    keys = [key for part in parts for key in part.keys]
    schedules = []
    for key in keys:
        try:
            data = client.request(msg.GetRequest, key, linearizable=False).value or b""
        except EncodingError:
            continue
        record = decode_record(data)
        if record is not None or data.startswith(LABEL):  # the latter is a record that a custom codec has encoded
            schedules.append(describe_schedule(decode(key).removeprefix(records_prefix), record))
    return schedules


def _hint_at_queues(client: Client, prefix: str) -> None:
    """Print a hint on standard error if no queue has this prefix. That is no error, because a queue exists only from
    its first use."""
    queues = [decode(key) for part in client.stream(msg.ListQueuesRequest) for key in part.keys]
    if prefix not in queues:
        more = f" and {len(queues) - SHOWN:,} more" if len(queues) > SHOWN else ""
        known = f"The queues are {', '.join(map(brief, queues[:SHOWN]))}{more}" if queues else "There are no queues"
        click.echo(f"Hint: there is no queue {brief(prefix)}. {known}.", err=True)


def _job_as_json(number: int, value: bytes, job: msg.JobDetails) -> dict[str, object]:
    """Return the fields of `JobInfo`. If the value can't be shown, it is null, and `unshown` says why."""
    fields = {"number": number, **json_field("value", value)}
    return fields | {name: getattr(job, name) for name in ("state", "attempts", "priority", "unique", "error")}


def _cell(text: str | None) -> str | None:
    """Make a text safe and short enough for a table."""
    return None if text is None else shortened(shown(text), 200)
