"""A node that is behind a process's copy neither sets that copy back nor vouches for it."""

from unittest import mock

import pytest

from replidict import StorageError
from replidict.client.link import NodeLink
from replidict.fsm import commands as cmd
from replidict.messages import copy_messages as msg
from replidict.messages.queries import NOTHING_BUT_ORDER, encode_query
from replidict.node.serving.copy_feed import CopyFeed
from replidict.version import THIS
from tests.support.clusters import QUICK, cluster, node_of
from tests.support.token_holder import Holder
from tests.support.wire import SECRET


@pytest.mark.parametrize("term_id", [None, "unknown"])
def test_a_node_that_is_behind_answers_no_query(tmp_path, term_id):
    """If the copy names a term that the node can't verify yet, its writes are held back, too."""
    with (
        cluster(tmp_path, 1, secret=SECRET, options=QUICK, timeout=60) as (node,),
        Holder(node.status().address, node.create_token("all", write="")) as holder,
    ):
        subscription = msg.Subscribe([], [], [b""])
        holder.send(msg.Connect(msg.VERSION, THIS.version, "", 10**6, True, 0.0, THIS.level, term_id, subscription))
        for number in (1, 2):
            holder.send(msg.AskQuery(number, encode_query(NOTHING_BUT_ORDER), False))
            holder.send(msg.Forward(cmd.encode(cmd.OpenSession(number.to_bytes(16)))))
            holder.messages.clear()
            holder.send(msg.AskIndex(number))
            assert holder.until(lambda: any(isinstance(each, msg.Reply) for each in holder.messages))
            node["key"] = number
        assert holder.effects == []
        assert term_id is None or not node_of(node).machine.coordination.tokens.owners


@pytest.mark.parametrize(("applied", "is_refused"), [(4, False), (5, True), (6, True)])
def test_a_copy_of_a_lost_log_is_refused_as_soon_as_the_node_can_tell(applied, is_refused):
    feed = mock.Mock()
    feed._node.machine = mock.Mock(applied_index=applied, term_ids=mock.Mock(at={5: "kept"}.get))
    assert CopyFeed._why_diverged(feed, 5, "kept") is None
    assert bool(CopyFeed._why_diverged(feed, 5, "lost")) == is_refused


@pytest.mark.parametrize(("term_id", "index", "sent"), [(None, 5, 5), ("unknown", 5, None), ("unknown", 6, 6)])
def test_an_unverified_copy_is_not_told_that_it_is_current(term_id, index, sent):
    feed = mock.Mock()
    process = mock.Mock(term_id=term_id, oldest_state=5)
    CopyFeed._reply_with_index(feed, process, 1, index)
    feed._reply.assert_called_once_with(process, msg.Reply(1, sent))


def test_a_process_notices_a_single_lost_entry():
    link = mock.Mock(_index_to_verify=5)
    with pytest.raises(StorageError, match="has lost writes"):
        NodeLink._verify(link, 4)
    NodeLink._verify(link, 5)
