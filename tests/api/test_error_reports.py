"""The report of a failed call has no credentials and no entries that it didn't ask for. Making it never waits."""

import asyncio
import socket
from dataclasses import dataclass
from unittest.mock import Mock

import pytest
from sentry_sdk.utils import event_from_exception

from replidict import Archive, ReadTimeout, ReplicatedDict, StorageError, aio
from replidict.http import asgi
from tests.support.clusters import in_an_outage
from tests.support.concurrency import write_concurrently
from tests.support.error_reports import MARKER, OTHERS, error_of, leaks_of, reports_of, variables_in_report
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
    "unhashable key": lambda d: d.get([]),
    "items": lambda d: ([], 1) in d.items(),
    "keys of a view": lambda d: [] in d.with_consistency(linearizable=True).keys(),  # noqa: SIM118
    "typed increment": lambda d: d.sub("te", type=int, partial=True).increment("xt"),
    "typed write": lambda d: d.sub("users/", type=User).set("a", 1),
    "typed snapshot": lambda d: d.sub("users/", type=User).snapshot(),
    "typed watch": watch_typed,
    "index": lambda d: d.index(len).get("a"),
    "order of an index": lambda d: d.index(str).scan(start=1),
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


def test_only_str_shows_entries(d):
    """Reports use `repr`, also for the variables of the program's own frames."""
    d.update(OTHERS)
    view = d.with_consistency(linearizable=True)
    for each in (d, d.sub("sessions/"), d.aio, view, d.keys(), d.values(), d.items()):
        assert MARKER in str(each) and MARKER not in repr(each) and "3 keys" in repr(each)


async def enter(opening):
    async with opening:
        pass


STARTS = {
    "constructor": lambda path, address: ReplicatedDict(path, address=address, secret=MARKER),
    "with types": lambda path, address: ReplicatedDict[str, int](path, address=address, secret=MARKER),
    "shared": lambda path, address: ReplicatedDict(path, address=address, secret=[MARKER], share=True),
    "wrong argument": lambda path, address: ReplicatedDict(path, adress=address, secret=MARKER),
    "connect": lambda path, address: ReplicatedDict.connect(address, secret=MARKER, timeout=0.05),
    "aio.open": lambda path, address: asyncio.run(enter(aio.open(path, address=address, secret=MARKER))),
    "aio.connect": lambda path, address: asyncio.run(enter(aio.connect(address, secret=MARKER, timeout=0.05))),
    "aio.attach": lambda path, address: asyncio.run(enter(aio.attach(path, secret=MARKER))),
    "asgi": lambda path, address: asgi({}, token=MARKER),
}


@pytest.mark.parametrize("name", STARTS)
def test_the_report_of_a_failed_start_has_no_secret(tmp_path, name):
    """The port is taken by something that is no node. The program's own variables stay in the report."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        error = error_of(lambda: STARTS[name](tmp_path, address))
    assert not [reporter for reporter, text in reports_of(error).items() if MARKER in text]
    event = str(event_from_exception(error))
    assert MARKER not in event and str(tmp_path) in event


ARCHIVE_CALLS = {
    "restore": lambda url, path: ReplicatedDict.restore(url, path),
    "wrong URL": lambda url, path: Archive(f"{url}#"),
    "at": lambda url, path: Archive(url).at(),
    "history": lambda url, path: Archive(url).history("key"),
}


@pytest.mark.parametrize("name", ARCHIVE_CALLS)
def test_a_report_has_no_password_of_an_archive(tmp_path, name):
    """The port refuses connections."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"sftp://user:{MARKER}@127.0.0.1:{closed.getsockname()[1]}/archive"
        with pytest.raises((StorageError, ValueError)) as caught:
            ARCHIVE_CALLS[name](url, tmp_path / "restored")
    assert not [reporter for reporter, text in reports_of(caught.value).items() if MARKER in text]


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
