"""kombu's integration tests for every transport, as its tests of Redis use them. `test_suites.py` runs this file.

As with Redis, two mixins don't apply. `BaseTimeToLive` expects the broker to drop expired messages, but a worker must
see an expired task to mark it as revoked. `BaseFailover` is for a list of URLs, and ours names all nodes.
"""

import kombu
import pytest
from t.integration import common, test_redis

from replidict import Options, ReplicatedDict
from replidict.contrib.opened import close_all


@pytest.fixture
def connection(tmp_path):
    with ReplicatedDict(tmp_path, address="127.0.0.1:7000", options=Options(durability="process")):
        yield kombu.Connection("replidict://?connect=127.0.0.1:7000&timeout=60")
        close_all()


@pytest.fixture
def invalid_connection():
    return kombu.Connection("replidict://?connect=127.0.0.1:7001&timeout=0.1")


@pytest.mark.flaky(max_runs=6)  # as with Redis: the tests wait only one second for a message
class TestMixins(
    common.BasicFunctionality, common.BaseExchangeTypes, common.BaseMessage, getattr(common, "BaseEventLoop", object)
):
    """The last mixin is new in kombu 5.7."""


@pytest.mark.flaky(max_runs=6)
class TestPriority(common.BasePriority):
    """Low numbers go first, and `drain_events` delivers one message."""

    PRIORITY_ORDER = "desc"
    test_publish_consume = test_redis.test_RedisPriority.test_publish_consume
    test_publish_requeue_consume = test_redis.test_RedisPriority.test_publish_requeue_consume
