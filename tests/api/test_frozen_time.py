"""Dates work while a test freezes time, and are stored as they are at other times."""

import datetime as dt
import subprocess
import sys
from dataclasses import dataclass, make_dataclass
from functools import partial
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
import time_machine
from freezegun import freeze_time

from replidict import EncodingError
from replidict.fsm.values.codec import encode
from tests.support.processes import ROOT

pytestmark = pytest.mark.slow  # freezegun searches all modules

NOW = dt.datetime(2031, 3, 4, 5, 6, 7, tzinfo=dt.UTC)
TODAY = NOW.date()


@pytest.fixture(params=[freeze_time, partial(time_machine.travel, tick=False)], ids=["freezegun", "time-machine"])
def freeze(request):
    return request.param


def now_and_today():
    now = dt.datetime.now(dt.UTC)
    return now, now.date()


def test_dates_are_keys_and_values(d, freeze):
    """They have the same bytes as real dates, and are read back as real dates."""
    real = (NOW, TODAY)
    d["session"] = {"since": NOW, "visits": 0}
    with freeze(NOW):
        frozen = now_and_today()
        for each in *frozen, frozen:
            d[each] = {"at": each}
            assert d[each] == {"at": each}
        assert d.compare_and_set(TODAY, {"at": frozen[1]}, frozen)
        assert [*map(type, d[TODAY])] == [*map(type, real)]
        with d.edit("session") as session:
            session["visits"] += 1
    assert encode(list(d)) == encode(["session", *real, real])
    assert encode(frozen) == encode(real)  # a date may outlive the test that has made it
    assert d["session"] == {"since": NOW, "visits": 1}


def test_what_is_refused_stays_refused(d, freeze):
    """A program's own subclass would come back as another type, and a key can't depend on the time zone database."""
    with freeze(NOW):

        class Birthday(dt.date):
            pass

        with pytest.raises(EncodingError, match="is a subclass of datetime"):
            d["key"] = Birthday(2000, 1, 2)
        with pytest.raises(EncodingError, match="can't hold a time in Europe/Berlin"):
            d[dt.datetime.now(ZoneInfo("Europe/Berlin"))] = 1


@dataclass
class Visit:
    at: dt.datetime
    days: set[dt.date]


class VisitStruct(msgspec.Struct):
    at: dt.datetime | None
    days: set[dt.date]


class VisitModel(pydantic.BaseModel):
    at: dt.datetime
    days: set[dt.date]


def visit_defined_now():
    return make_dataclass("Visit", [("at", dt.datetime), ("days", set[dt.date])])


@pytest.mark.parametrize("define", [lambda: Visit, lambda: VisitStruct, lambda: VisitModel, visit_defined_now])
def test_typed_views_store_dates(d, freeze, define):
    """The class may be defined before or during the freeze, and still works afterwards."""
    with freeze(NOW):
        kind = define()
        now, today = now_and_today()
        d.sub("visits/", type=kind)["a"] = kind(at=now, days={today})
        with d.sub("visits/", type=kind).edit("a") as visit:
            visit.days.add(today + dt.timedelta(1))
        d.sub("times/", type=dict[dt.date, dt.datetime])["a"] = {today: now}
    days = {TODAY, TODAY + dt.timedelta(1)}
    assert encode(d["visits/a"]) == encode({"at": NOW, "days": days})
    assert encode(d["times/a"]) == encode({TODAY: NOW})
    assert d.sub("visits/", type=list[kind] | kind)["a"] == kind(at=NOW, days=days)


class Rounded(pydantic.BaseModel):
    at: dt.datetime

    @pydantic.field_validator("at")
    @classmethod
    def to_minutes(cls, at):
        return at.replace(second=0)


def test_a_validator_may_change_a_date(d, freeze):
    """A frozen date that comes back with another value has not come back as another class."""
    with freeze(NOW):
        d.sub("a/", type=Rounded)["a"] = Rounded.model_construct(at=dt.datetime.now(dt.UTC))
        assert d.sub("a/", type=Rounded)["a"].at == NOW.replace(second=0)


@pytest.mark.parametrize("when", [{"cron": "@daily"}, {"cron": "*/5 0 * * *"}, {"every": 86400}])
def test_a_schedule_follows_the_frozen_clock(d, freeze, when):
    """It puts a job when the test moves time, and its record is written as usual."""
    midnight = dt.datetime(2031, 3, 5, tzinfo=dt.UTC)
    queue = d.queue("jobs/")
    with freeze(NOW) as clock, queue.schedule("daily", lambda due: due, **when) as schedule:
        assert schedule.next_run == midnight
        clock.move_to(midnight)
        assert queue.get(timeout=60).value == midnight
    [record] = d.sub("jobs/.schedules/").values()
    assert (record["since"], record["last"]) == ("2031-03-04T05:06:07Z", "2031-03-05T00:00:00Z")


IMPORT_WHILE_FROZEN = """
import dataclasses, datetime as dt, sys
import freezegun, time_machine

def use(d):
    now = dt.datetime.now(dt.UTC)
    d[now] = now.date()
    assert d[now] == now.date()
    for kind in Visit, Model:
        d.sub("visits/", type=kind)["a"] = kind(at=now)
        assert d.sub("visits/", type=kind)["a"].at == d["visits/a"]["at"] == now
    with d.queue("jobs/").schedule("daily", None, cron="@daily") as schedule:
        assert schedule.next_run > now

with {freeze}("2031-03-04"):
    import pydantic
    from replidict import ReplicatedDict

    @dataclasses.dataclass
    class Visit:
        at: dt.datetime

    class Model(pydantic.BaseModel):
        at: dt.datetime

    with ReplicatedDict("frozen") as d:
        use(d)
with ReplicatedDict("later") as d:
    use(d)
"""


@pytest.mark.parametrize("freeze", ["freezegun.freeze_time", "time_machine.travel"])
def test_time_may_be_frozen_during_the_import(tmp_path, monkeypatch, freeze):
    """Dates work in that test, and in later ones."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    subprocess.run([sys.executable, "-c", IMPORT_WHILE_FROZEN.format(freeze=freeze)], cwd=tmp_path, check=True)
