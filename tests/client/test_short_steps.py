"""A call that only gets a reply takes the short path at both ends, and that path loses no change."""

from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from replidict import ReplicatedDict
from replidict.node.serving.effect_feed import EffectFeed
from tests.support.clusters import QUICK, cluster
from tests.support.internals import copy_of
from tests.support.wire import SECRET

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with cluster(tmp_path_factory.mktemp("nodes"), 3, secret=SECRET, options=QUICK, timeout=60) as nodes:
        yield nodes[0]


@pytest.fixture(params=["secret", "token"])
def d(request, node):
    with ExitStack() as stack:
        credentials = {"secret": SECRET}
        if request.param == "token":
            credentials = {"token": node.create_token("app", read=["copied/", "other/"], write=["copied/", "other/"])}
            stack.callback(node.revoke_token, "app")
        yield stack.enter_context(
            ReplicatedDict.connect(node.status().address, copy="copied/", timeout=60, **credentials)
        )


def test_reads_and_writes_of_other_keys_look_for_no_changes(d, monkeypatch):
    """A client's reads and writes of uncopied keys almost always take the fast path: the node doesn't search for
    changes to send, and the client only applies the reply."""
    d["other/key"] = 0  # opens the session
    searches = []
    take_changes = EffectFeed._take_changes
    monkeypatch.setattr(EffectFeed, "_take_changes", lambda feed: searches.append(feed) or take_changes(feed))
    short_path = Mock(wraps=copy_of(d)._apply_replies)
    monkeypatch.setattr(copy_of(d), "_apply_replies", short_path)
    for number in range(20):
        d["other/key"] = number
        assert d.get("other/key", linearizable=True) == number
    # A busy machine can make the program connect again, or the cluster elect another leader.
    assert short_path.call_count >= 30 and len(searches) <= 10


def test_a_reply_comes_with_the_changes_of_copied_keys(node, d):
    """When a client's write returns, its local copy includes that write and all earlier writes of others."""
    for number in range(10):
        d["copied/own"] = number
        assert d["copied/own"] == number
        node["copied/foreign"] = number
        d["other/key"] = number
        assert d["copied/foreign"] == number
