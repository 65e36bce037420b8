"""Sentry's report of a failed call has no entries that the call didn't ask for, and making it never waits."""

import asyncio
from dataclasses import dataclass
from unittest.mock import Mock

import pytest

from replidict import Archive, ReadTimeout
from tests.support.clusters import in_an_outage
from tests.support.concurrency import write_concurrently
from tests.support.error_reports import OTHERS, error_of, leaks_of, variables_in_report
from tests.support.internals import copy_of

pytestmark = pytest.mark.slow


@dataclass
class User:
    name: str


def in_transaction(d, body):
    with d.transaction() as t:
        body(t)


def conflict(d, read, first_read=lambda t: t.scan("users/")):
    """Fail in a read of a transaction, because the first read has become outdated."""
    with d.transaction() as t:
        first_read(t)
        write_concurrently(d.update, {"text": "changed", "number": 2, "users/a": 2})
        read(t)


def watch_typed(d):
    with d.sub("users/", type=User).watch(snapshot=True) as watch:
        next(watch)


async def in_async_transaction(d):
    async with d.aio.transaction() as t:
        t["absent"]


FAILURES = {
    "read": lambda d: d["absent"],
    "sub-dict": lambda d: d.sub("sessions/")["absent"],
    "pop": lambda d: d.pop("absent"),
    "view": lambda d: d.with_consistency(linearizable=True)["absent"],
    "keys": lambda d: [] in d.keys(),  # noqa: SIM118
    "items": lambda d: ([], 1) in d.items(),
    "keys of a view": lambda d: [] in d.with_consistency(linearizable=True).keys(),  # noqa: SIM118
    "typed increment": lambda d: d.sub("te", type=int, partial=True).increment("xt"),
    "typed write": lambda d: d.sub("users/", type=User).set("a", 1),
    "typed snapshot": lambda d: d.sub("users/", type=User).snapshot(),
    "typed watch": watch_typed,
    "edit": lambda d: d.edit("absent").__enter__(),
    "transaction": lambda d: in_transaction(d, lambda t: t["absent"]),
    "transact": lambda d: d.transact(lambda t: t.sub("sessions/")["absent"]),
    "conflict in a read": lambda d: conflict(d, lambda t: t["number"]),
    "conflict in a page": lambda d: conflict(d, lambda t: t.scan("users/")),
    "conflict after counting": lambda d: conflict(d, lambda t: t.scan("users/"), first_read=len),
    "asyncio read": lambda d: d.aio["absent"],
    "asyncio write": lambda d: asyncio.run(d.aio.pop("absent")),
    "asyncio transaction": lambda d: asyncio.run(in_async_transaction(d)),
    "asyncio in a thread": lambda d: asyncio.run(d.sub("sessions/").aio.close()),
}


@pytest.mark.parametrize("name", FAILURES)
def test_a_report_has_no_other_entries(d, name):
    """No variable in the traceback shows the other keys or values."""
    d.update(OTHERS | {"text": "a", "number": 1, "users/a": 1})
    assert not leaks_of(lambda: FAILURES[name](d))


def test_a_report_has_no_other_entries_of_a_backup(d, tmp_path):
    """A past state is a mapping, too."""
    d.update(OTHERS)
    d.backup(tmp_path / "backup")
    past = Archive(tmp_path / "backup").at()
    assert not leaks_of(lambda: past["absent"])


@pytest.mark.parametrize("kind", ["own", "connected-none"])
def test_reporting_an_outage_reads_nothing(tmp_path, kind):
    """Sentry would ask each mapping for its length and its items, which would wait for another timeout."""
    with in_an_outage(tmp_path, kind, timeout=0.05) as d:
        view = d.with_consistency(linearizable=True)
        submit = Mock(wraps=copy_of(d).reads.submit)
        copy_of(d).reads.submit = submit
        for call in lambda: view["a"], lambda: list(view.items()), lambda: d.transact(len), view.clear:
            error = error_of(call)
            submit.reset_mock()
            variables_in_report(error)
            assert not submit.called


def test_reporting_does_not_wait_for_the_copy(d):
    """Until a process has loaded its copy, any use of the map waits."""
    fail = Mock(side_effect=ReadTimeout("not loaded"))
    copy_of(d).machine.withhold(fail)
    variables_in_report(error_of(lambda: len(d)))
    copy_of(d).machine.reveal()
    assert fail.call_count == 1
