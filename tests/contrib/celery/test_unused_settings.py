"""Each setting works, doesn't apply, gives one warning, or is refused. `test_settings.py` has more refusals."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery.exceptions import ImproperlyConfigured
from kombu import Connection, Queue
from kombu.transport import redis

from replidict.contrib.celery import unused_settings
from tests.contrib.celery.shop import app_for

pytestmark = pytest.mark.slow


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("settings", "names"),
    [
        ({}, []),
        ({"result_backend": "rpc://", "broker_transport_options": {"visibility_timeout": 60}}, []),
        ({"broker_transport_options": {"socket_timeout": 1}}, ["socket_timeout"]),
        ({"broker_transport_options": {"queue_order_strategy": "random"}}, ["queue_order_strategy"]),
        ({"result_backend_transport_options": {"retry_policy": {}, "global_keyprefix": "a"}}, ["retry_policy"]),
        ({"redis_socket_timeout": 1, "redis_db": 0}, ["redis_socket_timeout"]),
        ({"task_queue_max_priority": 10}, ["x-max-priority"]),
        ({"task_queues": [Queue("celery", expires=60, max_length=5)]}, ["x-expires", "x-max-length"]),
    ],
)
def test_an_ignored_setting_gives_one_warning(url, caplog, settings, names):
    """Each Celery setting that this transport ignores gives exactly one warning. The options of Celery's own reply
    queues give none."""
    unused_settings._warn.cache_clear()
    for _ in range(2):
        app = app_for(url, **settings)
        with app.connection() as connection:
            app.send_task("total", connection=connection)
            app.control.ping(timeout=0.001, connection=connection)
    assert sorted(re.findall(r"replidict ignores .*? '(.+?)':", caplog.text)) == names


@pytest.mark.parametrize(
    "name",
    [
        "broker_use_ssl",
        "broker_password",
        "redis_backend_use_ssl",
        "redis_password",
        "redis_backend_credential_provider",
    ],
)
def test_a_setting_that_would_protect_redis_is_refused(url, name):
    """The program would otherwise believe that its connection is protected. The error hides the value."""
    with pytest.raises(ImproperlyConfigured, match=f"not protected by {name}: .*secret_file=") as caught:
        app_for(url, **{name: "hunter2"}).send_task("total")
    assert "hunter2" not in str(caught.value)


def test_a_retry_policy_may_have_all_of_its_keys(node, url):
    """kombu copies the policy into the transport options, so a refusal would also affect later calls."""
    app = app_for(url)
    policy = {"max_retries": 3, "interval_start": 0, "retry_errors": (TimeoutError,), "on_revive": print}
    app.send_task("total", retry=True, retry_policy=policy)
    app.send_task("total")
    assert len(node.queue("celery/queues/celery/")) == 2


def test_a_credential_provider_of_kombu_is_refused(url):
    """Celery never passes this argument, but a program that uses kombu itself may."""
    with pytest.raises(ImproperlyConfigured, match="not protected by credential_provider"):
        Connection(url, credential_provider=object()).connect()


@pytest.mark.parametrize(
    "settings", [{"broker_use_ssl": True}, {"broker_vhost": "shop"}, {"broker_transport_options": {"region": "north"}}]
)
def test_settings_may_be_meant_for_the_other_broker(node, url, settings):
    """An app that moves to replidict may still read from its old broker, and Celery gives both the same settings. That
    excuses no app without another broker."""
    moving = app_for(url, broker_read_url="memory://", **settings)
    with ThreadPoolExecutor() as pool:  # in another thread, it is not Celery's current app
        pool.submit(moving.send_task, "total").result()
    assert len(node.queue("celery/queues/celery/")) == 1
    with pytest.raises(ImproperlyConfigured):
        app_for(None, broker_write_url=f"{url}&prefix=other/", **settings).send_task("total")


def test_every_option_of_redis_has_been_considered():
    """Every transport option of kombu's Redis channel is supported, known to be needless, or has specific advice. A new
    one would be refused."""
    known = {*unused_settings.BROKER_OPTIONS, *unused_settings.NEEDLESS_OPTIONS, *unused_settings.ADVICE}
    assert set(redis.SentinelChannel.from_transport_options) <= known
