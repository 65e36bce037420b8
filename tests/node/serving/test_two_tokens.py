"""A process with a token gets nothing that belongs to another token."""

import pytest

from replidict import AccessDenied
from replidict.fsm import commands as cmd
from replidict.fsm.access.rights import Access, lock_of
from replidict.fsm.values.codec import encode_key
from replidict.messages import copy_messages as msg
from replidict.messages import effects as fx
from replidict.messages.queries import NOTHING_BUT_ORDER
from replidict.node.serving.token_holders import check_message
from tests.support.clusters import QUICK, cluster
from tests.support.token_holder import Holder
from tests.support.wire import SECRET


@pytest.fixture
def node(tmp_path):
    with cluster(tmp_path, 1, secret=SECRET, options=QUICK, timeout=60) as (node,):
        yield node


def holder_of(node, name):
    return Holder(node.status().address, node.create_token(name, write=f"{name}/"))


def test_leases_and_locks_can_be_neither_followed_nor_renewed(node):
    lease, request, lock = 7, 8, lock_of("other/a")
    with holder_of(node, "other") as other:
        other.connect(msg.Subscribe([], [])).open_session()
        other.write(cmd.OpenLease(lease, 600_000), cmd.Acquire(lock, request, lease, False, 0, True, "", ""))
        with holder_of(node, "own") as holder:
            holder.connect(msg.Subscribe([], []))
            holder.send(msg.Subscribe([], [], [], [lease], []))
            assert holder.effect(lambda each: isinstance(each, fx.LeaseState)) == fx.LeaseState(lease, None)
            holder.send(msg.Subscribe([], [], [], [], [(request, lock)]))
            assert holder.effect(lambda each: isinstance(each, fx.Standing)) == fx.Standing(request)
            holder.send(msg.Renew(0.0, [lease]))
            [renewed] = holder.until(lambda: [each for each in holder.messages if isinstance(each, msg.Renewed)])
            assert renewed.leases == [] and b"other/" not in holder.received


@pytest.mark.parametrize("is_first", [True, False])
def test_no_subscription_shows_the_keys_of_others(node, is_first):
    """That holds for pins, prefixes and all kinds of watch, and for both past and future changes."""
    key = encode_key("other/a")
    watches = [msg.Watched(1, key, None, 0), msg.Watched(2, None, b"o", 0), msg.Watched(3, None, None, 0)]
    subscription = msg.Subscribe(watches, [(4, key)], [b"o", b"other/"])
    node.update({"own/a": "shown before", "other/a": 1})
    with holder_of(node, "own") as holder:
        if is_first:
            holder.connect(subscription)
        else:
            holder.connect(msg.Subscribe([], [])).send(subscription)
        assert holder.until(lambda: b"shown before" in holder.received)
        node.update({"own/a": "shown after", "other/a": 2})
        del node["other/a"]
        assert holder.ask(NOTHING_BUT_ORDER, linearizable=True)
        assert holder.until(lambda: b"shown after" in holder.received)
        assert b"other/" not in holder.received


def test_no_token_may_send_the_messages_of_an_operator():
    for message in (msg.GetPrograms(1), msg.ChangeMembers(1, msg.TransferTo(None), 60), msg.MakeBackup(1, "backup")):
        with pytest.raises(AccessDenied):
            check_message(Access("all", ("",), ("",)), message, 0)
