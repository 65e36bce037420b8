"""`contrib.celery.Scheduler`, tick by tick: several beats in this process, with a clock that the test sets."""

import signal
import threading
import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.beat import BeatLazyFunc
from celery.exceptions import ImproperlyConfigured
from celery.schedules import crontab, schedule
from kombu.transport import memory

from replidict import ClosedError, NotCommitted, OutcomeUnknown
from replidict.contrib.celery import Scheduler
from replidict.contrib.celery import beat as adapter
from replidict.contrib.opened import close_all, completed, opened
from replidict.testing import fail_next
from tests.support.clusters import QUICK, free_addresses, wait_until

SENDER = "celery/shop/sender"


class Beats:
    """Creates beat schedulers that share a dict and a clock, and collects the tasks that they send."""

    def __init__(self, path):
        self.arguments = {"share": False, "options": QUICK, "timeout": 60.0}
        self.d = opened(completed(path, self.arguments))
        self.setting = {"path": path, "ttl": 3600, **self.arguments}
        self.now = datetime(2027, 3, 26, 12, 0, tzinfo=UTC)
        self.sent = []

    def app(self, schedules, name="shop", **settings):
        app = Celery(name, broker="memory://", set_as_current=False)
        entries = {key: {"task": key, "schedule": value} for key, value in schedules.items()}
        app.conf.update({"beat_replidict": self.setting, "beat_schedule": entries, "result_expires": None} | settings)
        app.now = lambda: self.now.astimezone(app.timezone)
        app.send_task = lambda task, *args, **options: self.sent.append(task)
        return app

    def start(self, schedules, **settings):
        """Start a beat, and let it tick once. It checks every entry at every tick."""
        beat = Scheduler(self.app(schedules, **settings), max_interval=1e-9)
        beat.tick()
        return beat

    def after(self, seconds, *beats):
        """Advance the clock, let the beats tick a few times, and return what has been sent since the last call."""
        self.now += timedelta(seconds=seconds)
        for beat in beats * 3:
            beat.tick()
        sent = self.sent
        self.sent = []
        return sent

    def expire_sender(self):
        del self.d[SENDER]


@pytest.fixture
def beats(tmp_path):
    yield Beats(tmp_path / "beat")
    close_all()


def test_one_beat_sends_and_its_successor_carries_on(beats):
    """Of two beats, only one sends a task. When it is closed, the other takes over at once, and counts the interval
    from the last run."""
    first = beats.start({"job": 60})
    second = beats.start({"job": 60})

    # `after` advances the clock by some seconds, ticks the given beats, and returns the tasks that they sent.
    assert beats.after(60, second) == [] and beats.after(0, first, second) == ["job"]
    first.close()
    assert beats.after(59, second) == [] and beats.after(1, second) == ["job"]
    assert beats.d["celery/shop/runs/job"]["total_run_count"] == second.schedule["job"].total_run_count == 2


def test_a_restart_before_the_first_run_does_not_restart_the_interval(beats):
    """If beat restarts before an entry's first run, the interval still counts from when the entry was first seen."""
    beats.start({"job": 60}).close()
    beats.after(50)
    assert beats.after(10, beats.start({"job": 60})) == ["job"]


def test_missed_runs_are_sent_once(beats):
    """After an outage, each overdue entry is sent once, unless Celery's deadline for crontabs has passed."""
    schedules = {"interval": 60, "hourly": crontab(minute=0)}
    beats.start(schedules).close()

    # No beat runs for a day and ten minutes.
    beats.after(24 * 3600 + 600)
    beat = beats.start(schedules)
    assert beats.after(0, beat) == ["interval", "hourly"]
    beat.close()

    # After another outage, the crontab is ten minutes overdue, which is beyond a deadline of 60 seconds.
    beats.after(24 * 3600)
    assert beats.after(0, beats.start(schedules, beat_cron_starting_deadline=60)) == ["interval"]


DAY = 86_400
TO_1970 = -datetime(2027, 3, 26, 12, 0, tzinfo=UTC).timestamp()


@pytest.mark.parametrize("every", [60, crontab()], ids=["interval", "crontab"])
def test_a_clock_that_was_ahead_does_not_silence_an_entry(beats, caplog, every):
    """If the clock was a day ahead and is corrected, an entry is sent again one period after the correction, and the
    log warns once."""
    beat = beats.start({"job": every})
    assert beats.after(DAY, beat) == ["job"] and beats.after(-DAY, beat) == []
    assert beats.after(60, beat) == ["job"] and caplog.text.count("a clock is or was wrong") == 1


def test_a_running_beat_notices_that_the_clock_was_set_back(beats, monkeypatch):
    """If the clock is set back, a running beat checks its entries again, instead of waiting until the time that it had
    planned."""
    monkeypatch.setattr(adapter, "time", SimpleNamespace(time=lambda: beats.now.timestamp(), monotonic=time.monotonic))
    beat = Scheduler(beats.app({"job": 60}))
    assert [beats.after(seconds, beat) for seconds in (0, DAY, -DAY, 60)] == [[], ["job"], [], ["job"]]


@pytest.mark.parametrize(("wrong_by", "is_new"), [(-2 * DAY, False), (TO_1970, False), (TO_1970, True)])
def test_a_clock_that_was_behind_causes_no_extra_run(beats, wrong_by, is_new):
    """If the clock was far behind and is corrected, beat doesn't take the jump for an outage, and sends no
    extra run."""
    if not is_new:
        beats.start({"job": DAY}).close()
    beats.after(wrong_by)
    beat = beats.start({"job": DAY})

    # The beat ticks with the wrong clock, right after the correction, and a day later.
    assert [beats.after(seconds, beat) for seconds in (0, -wrong_by, DAY)] == [[], [], ["job"]]


def test_a_clock_that_is_minutes_behind_repeats_no_crontab(beats):
    """If the clock is set back by five minutes after a crontab's run, that run is not sent again when its time comes a
    second time."""
    beat = beats.start({"job": crontab(minute=30)})
    assert [beats.after(seconds, beat) for seconds in (1800, -300, 300)] == [["job"], [], []]


def pause_at(monkeypatch, d, method, meanwhile):
    """Run `meanwhile` just before the next call of a method of the dict for an entry's record."""
    real = getattr(type(d), method)

    def paused(self, key, *args, **options):
        if "/runs/" in key:
            monkeypatch.undo()
            meanwhile()
        return real(self, key, *args, **options)

    monkeypatch.setattr(type(d), method, paused)


@pytest.mark.parametrize(
    ("method", "seconds", "by_successor", "in_all"),
    [("set_if", 0, 1, 1), ("get", 0, 0, 1), ("get", 60, 1, 1)],
    ids=["before its claim", "after its claim", "until the next run"],
)
def test_a_paused_sender_repeats_nothing(beats, monkeypatch, method, seconds, by_successor, in_all):
    """A sender is paused while it claims a run, and another beat takes over. When the first one wakes up, it sends its
    run only if the successor has sent neither that run nor a later one."""
    first = beats.start({"job": 60})
    second = beats.start({"job": 60})
    meanwhile = []

    def take_over():
        beats.expire_sender()
        meanwhile.append(beats.after(seconds, second))

    pause_at(monkeypatch, beats.d, method, take_over)
    woken = beats.after(60, first)
    assert meanwhile == [["job"] * by_successor] and meanwhile[0] + woken == ["job"] * in_all


@pytest.mark.parametrize(("error", "applied"), [(NotCommitted, False), (OutcomeUnknown, False), (OutcomeUnknown, True)])
def test_a_failed_claim_loses_no_run(beats, caplog, error, applied):
    """If the write that claims a run fails, the run is still sent exactly once, whether or not the write
    was applied."""
    beat = beats.start({"job": 60})
    fail_next(beats.d, error, applied=applied)
    assert beats.after(60, beat) == ["job"] and "sends nothing until" in caplog.text


def test_a_crontab_keeps_its_local_time(beats):
    """The successor sends at 09:00 in the app's time zone, although daylight saving time began after the last run."""
    schedules = {"job": crontab(hour=9, minute=0)}
    berlin = ZoneInfo("Europe/Berlin")
    runs = []

    # Each of three beats runs for one day, in 48 steps of half an hour. Record the local time of each run.
    for _ in range(3):
        beat = beats.start(schedules, timezone="Europe/Berlin")
        runs += [f"{beats.now.astimezone(berlin):%d %H:%M%z}" for _ in range(48) if beats.after(1800, beat)]
        beat.close()
    assert runs == ["27 09:00+0100", "28 09:00+0200", "29 09:00+0200"]


@pytest.mark.parametrize(("hour", "zone"), [(13, "UTC"), (22, "Asia/Tokyo")])
def test_a_moved_crontab_waits_for_its_new_time(beats, hour, zone):
    """If a crontab's hour or time zone is changed, the entry is not sent at once just because the new time has passed
    since its last run."""
    # The clock starts at 12:00 UTC. Both new times mean 13:00 UTC, and the change happens at 14:00.
    beats.start({"job": crontab(hour=22, minute=0)}).close()
    beats.after(2 * 3600)
    beat = beats.start({"job": crontab(hour=hour, minute=0)}, timezone=zone)
    assert beats.after(23 * 3600 - 1, beat) == [] and beats.after(1, beat) == ["job"]


def test_a_changed_interval_counts_from_the_last_run(beats):
    """If an entry's interval is changed, the new interval counts from the last run, not from the restart."""
    beats.start({"job": 60}).close()
    beats.after(50)
    beat = beats.start({"job": 70})
    assert beats.after(19, beat) == [] and beats.after(1, beat) == ["job"]


def test_a_record_that_was_set_to_none_is_replaced(beats):
    """If an entry's record holds None, beat treats the entry as new, and sends it one interval later."""
    beats.d["celery/shop/runs/job"] = None
    beat = beats.start({"job": 60})
    assert beats.after(59, beat) == [] and beats.after(1, beat) == ["job"]


def test_the_record_of_a_removed_entry_expires_unless_it_comes_back(beats):
    """When an entry is removed from the schedule, its record gets a ttl. If the entry comes back, as can happen during
    a deployment, the ttl is removed, and the interval continues."""
    beats.start({"job": 60}).close()
    beats.start({}).close()
    assert beats.after(50) == [] and beats.d.ttl("celery/shop/runs/job") > 80_000
    beat = beats.start({"job": 60})
    assert beats.d.ttl("celery/shop/runs/job") is None and beats.after(10, beat) == ["job"]


def test_entries_from_everywhere(beats):
    """The scheduler also records entries that are added by `on_after_configure`, by Celery itself, and at run time. A
    very long name is stored as a hash."""
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.on_after_configure.connect(lambda sender, **_: sender.add_periodic_task(60, sender.signature("a")), weak=False)
    app.config_from_object({"beat_replidict": beats.setting})
    beat = Scheduler(app)
    beat.add(name="x" * 100_000, task="b", schedule=60)
    assert 0 < beat.tick() <= 60
    assert [key[:7] for key in beats.d.sub("celery/shop/runs/")] == ["a()", "celery.", "sha256:"]


def test_the_settings_of_django(beats):
    """With Django's settings namespace, the scheduler reads `CELERY_BEAT_REPLIDICT`, like Celery's own settings."""
    app = Celery("shop", set_as_current=False)
    app.config_from_object({"CELERY_BEAT_REPLIDICT": beats.setting | {"prefix": "beat/"}}, namespace="CELERY")
    Scheduler(app).tick()
    assert beats.d["beat/runs/celery.backend_cleanup"]["schedule"] == "0 4 * * * UTC"


def test_apps_with_different_names_have_a_sender_each(beats):
    """Two apps with different names can share a dict, and each has its own sender."""
    assert beats.after(60, beats.start({"a": 60}), beats.start({"b": 60}, name="other")) == ["a", "b"]


def test_a_faulty_schedule_does_not_stop_the_others(beats, caplog):
    """If one entry's schedule raises an error, that is logged, and the other entries are still sent."""

    class Faulty(schedule):
        def is_due(self, last_run_at):
            raise ZeroDivisionError

    assert beats.after(60, beats.start({"faulty": Faulty(60), "job": 60})) == ["job"]
    assert "the next run of 'faulty' can't be computed" in caplog.text


def test_a_sender_without_a_broker_claims_nothing_and_resigns(beats, caplog):
    """A sender that can't reach its broker doesn't claim the run that is due, and resigns. Another beat then sends that
    run."""
    [address] = free_addresses(1)
    first = beats.start({"job": 60}, broker_write_url=f"amqp://{address}//")
    second = beats.start({"job": 60})
    assert beats.after(60, first) == [] and "can't reach the broker" in caplog.text
    assert beats.after(0, first, second) == ["job"]


@pytest.fixture
def connecting(monkeypatch):
    """A list of functions that are called with the broker's name whenever a beat connects to one in memory."""
    hooks = []
    establish = memory.Transport.establish_connection

    def hooked(transport):
        for hook in hooks:
            hook(transport.client.hostname)
        return establish(transport)

    monkeypatch.setattr(memory.Transport, "establish_connection", hooked)
    monkeypatch.setattr(memory.Transport, "connection_errors", (ConnectionError,))
    return hooks


def test_a_beat_fails_over_to_another_broker_and_stays_there(beats, connecting):
    """With several broker URLs, a beat tries each in turn, and keeps using the one that works until that fails, as
    Celery's own scheduler does."""
    tried = []
    down = {"a", "b"}

    def connect(name):
        tried.append(name)
        if name in down:
            raise ConnectionRefusedError

    connecting.append(connect)
    beat = beats.start({"job": 60}, broker_write_url=["memory://a", "memory://b", "memory://c"])
    assert beats.after(60, beat) == beats.after(60, beat) == ["job"]
    down = {"c"}
    assert beats.after(60, beat) == ["job"] and "".join(tried) == "abccca"


def test_a_beat_that_is_replaced_while_it_connects_still_sends(beats, connecting):
    """If another beat becomes the sender while this one connects to the broker, this one still sends the runs that are
    due. Otherwise no beat would send if connecting always outlasts the sender's ttl."""
    beat = beats.start({"a": 60, "b": 60})

    def replace(_):
        beats.d[SENDER] = "another beat"
        beat._renew_at = 0

    connecting.append(replace)
    assert beats.after(60, beat) == ["a", "b"]


def test_a_broker_that_fails_while_sending_costs_one_run(beats, caplog):
    """If sending a run fails, that run is not repeated, because it may have arrived. The other runs that are due are
    sent at a later tick."""
    beat = beats.start({"a": 60, "b": 60})
    working = beat.app.send_task
    beat.app.send_task = lambda *args, **options: 1 / 0
    beats.after(60)
    beat.tick()
    beat.app.send_task = working
    assert beats.after(0, beat) == ["b"] and "Couldn't apply scheduled task a" in caplog.text


def test_an_entry_that_always_fails_starves_no_other(beats):
    """An entry that fails at every tick doesn't keep another entry from being sent."""
    beat = beats.start({"a": 60, "b": 60})
    beat.schedule["a"].args = [BeatLazyFunc(lambda: 1 / 0)]
    for _ in range(2):
        beats.now += timedelta(seconds=60)
        beat.tick()
    assert beats.sent == ["b"]


def test_a_sender_that_hangs_is_replaced(beats):
    """If the sender stops ticking, another beat takes over after the ttl, even though the sender's process and node are
    alive."""
    beats.setting["ttl"] = 1
    beats.start({"job": 60})
    successor = beats.start({"job": 60})
    beats.after(60)
    wait_until(lambda: beats.after(0, successor) == ["job"], "the other beat has taken over")


@pytest.fixture
def stopping():
    """A handler of SIGTERM that exits, as beat's does."""

    def stop(number, frame):
        raise SystemExit

    before = signal.signal(signal.SIGTERM, stop)
    yield
    assert signal.signal(signal.SIGTERM, before) is stop


def test_a_shutdown_waits_until_the_claimed_run_is_sent(beats, monkeypatch, stopping):
    """If SIGTERM arrives after a beat has claimed a run, it sends that run before it exits. The next run is left to its
    successor."""
    monkeypatch.setattr(adapter, "SHUTDOWN_WAIT", 600.0)
    beat = beats.start({"a": 60, "b": 60})
    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit):
        # The beat reads the run's record again between claiming the run and sending it. SIGTERM arrives there.
        pause_at(patch, beats.d, "get", lambda: signal.raise_signal(signal.SIGTERM))
        beats.after(60, beat)
    beat.close()
    assert beats.sent == ["a"] and beats.after(0, beats.start({"a": 60, "b": 60})) == ["a", "b"]


def test_a_shutdown_does_not_wait_for_a_broker_that_hangs(beats, monkeypatch, stopping):
    """If the broker hangs while a run is sent, a single SIGTERM still ends the beat after a short wait."""
    monkeypatch.setattr(adapter, "SHUTDOWN_WAIT", 0.05)
    beat = beats.start({"job": 60})

    def hang(*args, **options):
        signal.raise_signal(signal.SIGTERM)
        for _ in range(6000):
            time.sleep(0.01)
        beats.sent.append("hung for a minute")

    beat.app.send_task = hang
    with pytest.raises(SystemExit):
        beats.after(60, beat)
    assert beats.sent == []


def test_a_beat_in_a_thread(beats):
    """A beat can tick in a thread other than the main one, where it may not set signal handlers."""
    beat = beats.start({"job": 60})
    beats.after(60)
    thread = threading.Thread(target=beat.tick)
    thread.start()
    thread.join()
    assert beats.sent == ["job"]


def test_a_beat_waits_for_its_cluster_but_not_for_a_closed_dict(beats, caplog):
    """A beat that can't connect to its cluster logs why, and keeps running. If its dict is closed, `tick` raises
    `ClosedError`."""
    beats.start({"job": 60}, beat_replidict={"connect": free_addresses(1), "timeout": 0.1}).close()
    assert "sends nothing until" in caplog.text
    beat = beats.start({"job": 60})
    beats.d.close()
    with pytest.raises(ClosedError):
        beats.after(60, beat)


def test_the_banner_opens_nothing_and_shows_no_secret(beats, tmp_path):
    """The lazy scheduler that Celery creates just to print its `info` opens no dict, and its `info` doesn't contain the
    secret."""
    setting = {"path": tmp_path / "lazy", "address": free_addresses(1)[0], "peers": [], "secret": "not for the log"}
    beat = Scheduler(beats.app({}, beat_replidict=setting), lazy=True)
    beat.close()
    assert "lazy" in beat.info and "not for the log" not in beat.info and not setting["path"].exists()


@pytest.mark.parametrize(
    "setting",
    [
        *(None, "beat", {}, {"path": "p", "ttl": "ten"}, {"path": "p", "ttl": 0}, {"path": "p", "prefix": 1}),
        {"path": "p", "adress": "localhost:1"},
        {"path": "p", "connect": "localhost:1"},
        {"path": "p", "address": "localhost:1"},
        {"path": "p", "address": "localhost:1", "peers": ["no port"]},
    ],
)
def test_a_wrong_setting(beats, setting):
    """An invalid `beat_replidict` raises `ImproperlyConfigured`, with the name of that setting."""
    with pytest.raises(ImproperlyConfigured, match="beat_replidict"):
        Scheduler(beats.app({}, beat_replidict=setting))
