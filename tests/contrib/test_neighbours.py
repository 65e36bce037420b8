"""Two applications on one cluster, each with its own prefix, for every adapter."""

import asyncio
from collections.abc import Callable
from contextlib import closing, contextmanager
from itertools import product
from typing import NamedTuple

import pytest
from apscheduler.schedulers.background import BackgroundScheduler
from celery import Celery
from flask import Flask, request, session
from flask_caching import Cache
from flask_session import Session
from kombu import pools
from limits import parse
from limits.strategies import STRATEGIES
from patroni.postgresql.mpp import get_mpp
from tooz import coordination

from replidict.contrib import django
from replidict.contrib.apscheduler import ReplidictJobStore
from replidict.contrib.cachelib import ReplidictCache
from replidict.contrib.celery import Scheduler
from replidict.contrib.key_value import ReplidictStore
from replidict.contrib.limits import ReplidictStorage
from replidict.contrib.opened import close_all
from replidict.contrib.patroni import ReplidictDCS
from tests.support.clusters import QUICK, cluster

pytestmark = pytest.mark.slow

NAMES = ["a", "b"]
"""The names of the entries. Each application stores one, and looks for both."""


class Application(NamedTuple):
    store: Callable[[str], object]
    """Stores an entry with this name."""
    names: Callable[[], list[str]]
    """Returns the names of the entries that the application sees."""
    clear: Callable[[], object]
    """The library's most sweeping way to remove entries."""


def with_cache(cache):
    return Application(lambda name: cache.set(name, 1, 600), lambda: [*filter(cache.get, NAMES)], cache.clear)


@contextmanager
def with_django(url, prefix):
    yield with_cache(django.ReplidictCache(url, {"OPTIONS": {"prefix": prefix}}))


@contextmanager
def with_cachelib(url, prefix):
    yield with_cache(ReplidictCache(url, prefix=prefix))


@contextmanager
def with_flask_caching(url, prefix):
    backend = "replidict.contrib.flask_caching.ReplidictCache"
    config = {"CACHE_TYPE": backend, "CACHE_ARGS": [url], "CACHE_KEY_PREFIX": prefix}
    yield with_cache(Cache(Flask(__name__), config=config))


@contextmanager
def with_flask_session(url, prefix):
    """Each name has a visitor, who sends the same cookie to both applications."""
    app = Flask(__name__)
    cache = ReplidictCache(url, prefix=prefix)
    app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=cache)
    Session(app)

    @app.route("/<name>", methods=["GET", "POST"])
    def visit(name):
        if request.method == "POST":
            session["user"] = name
        return session.get("user", "")

    def log_in(name):
        app.session_interface._generate_sid = lambda length: name
        app.test_client().post(f"/{name}")

    def is_logged_in(name):
        client = app.test_client(use_cookies=False)
        app.session_interface._generate_sid = lambda length: "anonymous"
        return client.get(f"/{name}", headers={"Cookie": f"session={name}"}).text == name

    yield Application(log_in, lambda: [*filter(is_logged_in, NAMES)], cache.clear)


@contextmanager
def with_limits(url, prefix):
    storage = ReplidictStorage(f"{url}&prefix={prefix}")
    limiters = [strategy(storage) for strategy in STRATEGIES.values()]
    limit = parse("9/year")

    def count_windows(name):
        return sum(limiter.get_window_stats(limit, name).remaining < 9 for limiter in limiters)

    def names():
        assert all(count_windows(name) in (0, len(limiters)) for name in NAMES)
        return [*filter(count_windows, NAMES)]

    yield Application(lambda name: [limiter.hit(limit, name) for limiter in limiters], names, storage.reset)


@contextmanager
def with_key_value(url, prefix):
    store = ReplidictStore(url, prefix=prefix)

    async def names():
        return [key for collection in await store.collections() for key in await store.keys(collection)]

    yield Application(
        lambda name: asyncio.run(store.put(name, {})),
        lambda: asyncio.run(names()),
        lambda: asyncio.run(store.destroy()),
    )


def celery_app(url, prefix):
    url = f"{url}&prefix={prefix}"
    return Celery("tasks", broker=url, backend=url, fixups=[], set_as_current=False)


@contextmanager
def with_celery_broker(url, prefix):
    with celery_app(url, prefix) as app, app.connection() as connection, connection.SimpleQueue("celery") as queue:

        def names():
            messages = [queue.get_nowait() for _ in range(queue.qsize())]
            for message in messages:
                message.requeue()
            return [message.headers["task"] for message in messages]

        yield Application(
            lambda name: app.send_task(name, connection=connection, ignore_result=True),
            names,
            lambda: app.control.purge(connection),
        )


@contextmanager
def with_celery_results(url, prefix):
    with celery_app(url, prefix) as app:
        yield Application(
            lambda name: app.backend.mark_as_done(name, 1),
            lambda: [name for name in NAMES if app.backend.get_task_meta(name, cache=False)["result"]],
            lambda: [app.backend.forget(name) for name in NAMES],
        )


@contextmanager
def with_celery_beat(url, prefix):
    """An entry is the record of a schedule. A beat that takes over lets the records that it doesn't know expire."""
    with celery_app(url, prefix) as app, closing(Scheduler(app)) as beat:

        def store(name):
            beat.add(name=name, task=name, schedule=600)
            beat.tick()

        def is_kept(name):
            record = beat._dict().versioned(f"{beat._prefix}runs/{name}", linearizable=True)
            return record is not None and record.ttl is None

        def clear():
            beat.schedule.clear()
            beat._take_over()

        yield Application(store, lambda: [*filter(is_kept, NAMES)], clear)


@contextmanager
def with_apscheduler(url, prefix):
    scheduler = BackgroundScheduler(timezone="UTC", jobstores={"default": ReplidictJobStore(url, prefix=prefix)})
    scheduler.start()
    try:
        yield Application(
            lambda name: scheduler.add_job("os:getpid", "interval", hours=1, id=name),
            lambda: [job.id for job in scheduler.get_jobs()],
            scheduler.remove_all_jobs,
        )
    finally:
        scheduler.shutdown()


@contextmanager
def with_tooz(url, prefix):
    """An entry is a group. Both applications also hold a lock of the same name."""
    coordinator = coordination.get_coordinator(f"{url}&prefix={prefix}", b"me")
    coordinator.start()

    def clear():
        for group in coordinator.get_groups().get():
            coordinator.leave_group(group).get()
            coordinator.delete_group(group).get()

    try:
        assert coordinator.get_lock(b"lock").acquire(blocking=False)
        yield Application(
            lambda name: coordinator.join_group_create(name.encode()),
            lambda: [group.decode() for group in coordinator.get_groups().get()],
            clear,
        )
    finally:
        coordinator.stop()


@contextmanager
def with_patroni(url, prefix):
    """The prefix is the scope, and an entry is a member. Each application has a primary of its own."""
    with closing(ReplidictDCS({"scope": prefix, "name": "me", "ttl": 600, "data_dir": url}, get_mpp({}))) as dcs:

        def store(name):
            dcs._name = name
            assert dcs.touch_member({}) and dcs.attempt_to_acquire_leader()

        yield Application(store, lambda: [member.name for member in dcs.get_cluster().members], dcs.delete_cluster)


ADAPTERS = {
    "Django": with_django,
    "cachelib": with_cachelib,
    "Flask-Caching": with_flask_caching,
    "Flask-Session": with_flask_session,
    "limits": with_limits,
    "py-key-value": with_key_value,
    "Celery broker": with_celery_broker,
    "Celery results": with_celery_results,
    "Celery beat": with_celery_beat,
    "APScheduler": with_apscheduler,
    "tooz": with_tooz,
    "Patroni": with_patroni,
}

PREFIXES = {"apart": ("shop/", "blog/"), "bare": ("shop", "shop2"), "nested": ("shop/", "shop/admin/")}

RULED_OUT = {("py-key-value", "nested"), ("py-key-value", "bare")}
"""This adapter owns every key under its prefix, as the guide says."""


@pytest.fixture
def url(tmp_path):
    with cluster(tmp_path, 1, options=QUICK, timeout=60) as (node,):
        yield f"replidict://?connect={node.status().address}"
        pools.reset()
        close_all()


@pytest.mark.parametrize(("adapter", "prefixes"), sorted(set(product(ADAPTERS, PREFIXES)) - RULED_OUT))
def test_two_applications_never_see_or_clear_each_others_entries(url, adapter, prefixes):
    """That also holds if one prefix begins with the other."""
    first_prefix, second_prefix = PREFIXES[prefixes]
    with ADAPTERS[adapter](url, first_prefix) as first, ADAPTERS[adapter](url, second_prefix) as second:
        first.store("a")
        second.store("b")
        assert (first.names(), second.names()) == (["a"], ["b"])

        first.clear()
        assert (first.names(), second.names()) == ([], ["b"])
