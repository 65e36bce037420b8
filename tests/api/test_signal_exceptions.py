"""An exception that a signal handler raises in the middle of a call reaches the program, as a time limit must."""

import dis
import gc
import json
import random
import signal
import sys
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from itertools import count
from pathlib import PurePosixPath
from unittest.mock import patch

import pytest

from replidict import DecodingError, EncodingError, ReplicatedDict
from replidict.local_copy.runner import ThreadRunner
from replidict.signals import from_signal
from tests.support.clusters import QUICK, alone
from tests.support.concurrency import write_concurrently
from tests.support.every_call import USES, administration, name, run_without_loop, transactions
from tests.support.line_interrupts import PACKAGE
from tests.support.tiers import EFFORT

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")  # an interrupted use closes nothing

PLACES = 6 * EFFORT
"""At how many places each use is interrupted."""

SIGNAL = signal.SIGINT  # Windows has few others
NUMBERS = count()
FAST = replace(QUICK, durability="process")


class TimeLimit(TimeoutError, RuntimeError):
    """It has the base classes that programs choose, so that the package's narrower `except` clauses match, too."""


def time_is_up(number, frame):
    raise TimeLimit


@pytest.fixture(autouse=True)
def handler():
    previous = signal.signal(SIGNAL, time_is_up)
    yield
    signal.signal(SIGNAL, previous)


def places_in(work, signal_at=None):
    """Run `work`, and return the places in the package at which Python may run a signal handler: where a function
    begins or resumes, and after a call into C. The signal is raised at the place `signal_at`. Python itself drops the
    exception in a finalizer, so it is then raised afterwards."""
    places = {}
    lost = []

    def look(frame, event, _):
        code = frame.f_code
        if code.co_filename.startswith(PACKAGE) and (
            event == "c_return" or (event == "call" and code.co_code[frame.f_lasti] == dis.opmap["RESUME"])
        ):
            place = code, frame.f_lasti, frame.f_back.f_code, frame.f_back.f_lasti
            places[place] = None
            if place == signal_at:
                signal.raise_signal(SIGNAL)

    with patch("sys.unraisablehook", lambda unraisable: lost.append(unraisable.exc_value)):
        sys.setprofile(look)
        try:
            work()
        finally:
            sys.setprofile(None)
    if lost:
        raise lost[0]
    return list(places)


def interrupt(d, use, *functions):
    """Interrupt a use at random places, and everywhere in the functions with these prefixes. It must still work."""

    def work():
        run_without_loop(use(d, next(NUMBERS)))

    work()
    places = places_in(work)
    chosen = random.Random(use.__name__).sample(places, min(PLACES, len(places)))
    interruptions = 0
    for place in chosen + [each for each in places if each[0].co_qualname.startswith(functions)]:
        try:
            assert place not in places_in(work, place), "the exception was dropped"
        except TimeLimit:
            interruptions += 1
    assert interruptions
    work()


@dataclass
class File:
    path: PurePosixPath
    tags: tuple[str, ...]


class JsonCodec:
    def encode(self, value):
        return json.dumps(value).encode()

    def decode(self, data):
        return json.loads(data)


async def values(d, n):
    d["value"] = [n, "text"]
    assert d["value"] == d.get("value") == d.get_many(["value"])["value"]
    d.compare_and_set("value", [n, "other"], 0)


async def extensions(d, n):
    d["time"] = datetime(2030, 1, 1, tzinfo=UTC), {n}
    assert d["time"] == d.get("time")


async def typed_values(d, n):
    view = d.sub("typed/", type=File)
    view["file"] = File(PurePosixPath(name(n)), ("tag",))
    assert view["file"] == view.get("file")


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", pytest.param("connected-part", marks=pytest.mark.slow)])
def test_every_call_passes_the_exception_on(tmp_path, kind):
    """If a signal handler raises an exception in the middle of any call, the caller gets that exception unchanged, and
    the dict works afterwards."""
    with alone(tmp_path, kind, options=FAST, timeout=60) as d:
        # `interrupt` raises the signal at random places of a use, and at every place in the functions whose names begin
        # with the given strings.
        for use in (values, extensions, typed_values):
            interrupt(d, use, "_as_time", "Converter.load", "_compare_objects")
        interrupt(d, transactions, "Body.__e", "Edit.__e", "KeyIndex._read")  # these set a variable or hold a lock
        for use in (*USES, administration):
            interrupt(d, use)


@pytest.mark.slow
@pytest.mark.parametrize("use", [values, typed_values])
def test_so_do_calls_with_a_custom_codec(tmp_path, use):
    """With a custom codec, too, an exception from a signal handler reaches the caller unchanged."""
    with ReplicatedDict(tmp_path, codec=JsonCodec(), options=FAST, timeout=60) as d:
        interrupt(d, use, "LabelledCodec")


def first_place(places, function):
    return next(each for each in places if each[0].co_qualname == function)


@pytest.mark.slow
@pytest.mark.parametrize(
    "function", ["DirectoryLock._hold", "DiskSpace._adjust_ballast", "stuck_after", "DictCore.owning"]
)
def test_so_does_opening(tmp_path, function):
    """If a signal handler raises an exception while a dict is being opened, the exception is not mistaken for a disk
    error, and the directory can be opened again."""

    def work():
        ReplicatedDict(tmp_path, options=FAST, timeout=60).close()

    work()
    # Find where `function` is first entered while the dict is opened. The next run raises the signal there.
    place = first_place(places_in(work), function)
    with pytest.raises(TimeLimit):
        places_in(work, place)
    work()


@pytest.mark.slow
def test_a_dict_whose_closing_was_interrupted_is_closed_with_its_last_reference(tmp_path):
    d = ReplicatedDict(tmp_path, options=FAST, timeout=60)
    with patch.object(ThreadRunner, "_revoke", side_effect=TimeLimit), suppress(TimeLimit):
        d.close()
    del d
    gc.collect()
    with ReplicatedDict(tmp_path, options=FAST, timeout=60) as reopened:
        assert len(reopened) == 0


@pytest.mark.slow
def test_only_a_codecs_own_errors_are_wrapped(tmp_path):
    """An exception from a signal handler passes through a codec unchanged, even if the codec wraps it. The same class
    of exception becomes a `DecodingError` if the codec raises it itself, even while a signal's exception is being
    handled."""

    class Codec(JsonCodec):
        def decode(self, data):
            try:
                fail()
            except TimeLimit as error:
                raise EncodingError("the codec has wrapped it") from error

    with ReplicatedDict(tmp_path, codec=Codec(), options=FAST, timeout=60) as d:
        d["key"] = 1
        fail = partial(signal.raise_signal, SIGNAL)
        with pytest.raises(TimeLimit):
            d["key"]
        try:
            fail()
        except TimeLimit:
            # Now the codec calls the handler as a plain function, without a signal.
            fail = partial(time_is_up, SIGNAL, None)
            with pytest.raises(DecodingError):
                d["key"]


@pytest.mark.slow
def test_a_transaction_that_has_read_stale_data_does_not_run_again(d):
    """`transact` normally drops the error of a run that has read stale data, and runs again. An exception from a signal
    handler is raised to the caller instead."""
    d["key"] = 0

    def function(t):
        if t["key"] == 0:
            write_concurrently(d.set, "key", 1)
            signal.raise_signal(SIGNAL)

    with pytest.raises(TimeLimit):
        d.transact(function)


def deleting(number, frame):
    del number, frame
    raise TimeLimit


def uninstalling(*_):
    signal.signal(SIGNAL, signal.SIG_IGN)
    raise TimeLimit


@pytest.mark.parametrize("function", [time_is_up, deleting, uninstalling, partial(uninstalling, "argument")])
def test_handlers_are_recognized_in_all_their_forms(function):
    """`from_signal` recognizes an exception from a signal handler, even if the handler deletes its arguments,
    uninstalls itself, or is a `partial`."""
    signal.signal(SIGNAL, function)
    with pytest.raises(TimeLimit) as raised:
        signal.raise_signal(SIGNAL)
    assert from_signal(raised.value) is raised.value
