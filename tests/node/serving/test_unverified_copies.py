"""A node that is behind a process's copy neither sets that copy back nor vouches for it."""

from __future__ import annotations

import pytest

from replidict.fsm import commands as cmd
from replidict.messages import copy_messages as msg
from replidict.messages.queries import NOTHING_BUT_ORDER, encode_query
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
