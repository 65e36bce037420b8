"""While no node answers, a process keeps nothing of the calls that have ended."""

import asyncio
from unittest.mock import patch

import pytest

from replidict import ReadTimeout, ReplicatedDict
from replidict.fsm.values.codec import encode_key
from replidict.local_copy.loop import LONGEST_PAUSE
from replidict.local_copy.watch_history import Interest
from replidict.messages import copy_messages as msg
from tests.support.clusters import cluster, set_timeout, standing_still, wait_until
from tests.support.internals import copy_of
from tests.support.partial_copies import ask, serving
from tests.support.share import open_attachable


def test_ended_calls_are_forgotten_behind_those_that_wait():
    """Reads, watches and pins are forgotten without a node. Those that go on are served once it is back."""
    with serving() as served:
        process = served.connect("a/")
        copy = process.copy
        served.host.crash()
        served.wait(1)
        reads = [ask(process) for _ in range(3)]
        cursors = [copy.cursor(Interest(prefix="b/"), lambda: None) for _ in range(3)]
        unpins = [copy.pin(encode_key(key)) for key in "xyz"]
        reads[1].abandoned = True
        cursors[1].close()
        unpins[1]()
        served.wait(2 * LONGEST_PAUSE)
        assert list(copy.reads.new) == [reads[0], reads[2]]
        assert len(copy._watches._histories) == len(copy._watches.new) == 2
        assert len(copy._pins) == len(copy._new_pins) == 2
        assert not copy._to_cancel
        served.host.start()
        served.result(reads[2])
        assert copy._pinned == {"x", "z"}


def test_the_node_learns_of_what_was_forgotten_between_its_reports():
    """Otherwise it would serve the watch and the pin for as long as the connection lasts."""
    with serving() as served:
        process = served.connect("a/")
        cursor = process.copy.cursor(Interest(prefix="b/"), lambda: None)
        unpin = process.copy.pin(encode_key("x"))
        numbers = [*process.copy._pins, *process.copy._watches._histories]
        served.catch_up(process)
        cursor.close()
        unpin()
        process.copy._forget_ended()
        with patch.object(process.link, "post", wraps=process.link.post) as post:
            served.wait(5)
        messages = [call.args[0] for call in post.call_args_list]
        assert messages.count(msg.Cancel(numbers)) == 1


async def drop_async_watch(d):
    await d.aio.watch("key", snapshot=True).next(0.01)


READERS = {
    "closed follower": lambda d: d.stream("log/").follow().close(),
    "dropped follower": lambda d: d.stream("log/").follow(),
    "dropped watch": lambda d: d.watch("key", snapshot=True),
    "dropped async watch": lambda d: asyncio.run(drop_async_watch(d)),
}


@pytest.mark.filterwarnings("ignore:.*was not closed:ResourceWarning")
@pytest.mark.parametrize("use_reader", READERS.values(), ids=READERS)
def test_a_reader_that_has_ended_abandons_its_query(tmp_path, use_reader):
    """A watch or a follower leaves no query behind, whether it is closed or garbage-collected."""
    with cluster(tmp_path, 1) as (node,), ReplicatedDict.connect(node.status().address, copy=False, timeout=60) as d:
        d.barrier()
        node.close()
        reads = copy_of(d).reads
        wait_until(lambda: not reads.is_served, "the connection is lost")
        set_timeout(d, 0.01)
        with patch.object(reads, "submit", wraps=reads.submit) as submit:
            use_reader(d)
        assert {call.args[0].abandoned for call in submit.call_args_list} == {True}


@pytest.mark.slow
@pytest.mark.parametrize("copy", [True, False])
def test_nothing_piles_up_in_the_connection_to_a_node_that_hangs(tmp_path, copy):
    """An attached process keeps its connection. It sends no new watches or reads meanwhile."""
    with open_attachable(tmp_path) as node, ReplicatedDict.attach(tmp_path, copy=copy, timeout=60) as d:
        d.barrier()
        link = copy_of(d).link
        with standing_still(node), patch("replidict.client.local_link.stuck_after", return_value=0):
            wait_until(lambda: link.copy.stuck, "the node counts as stuck")
            with patch.object(link, "post", wraps=link.post) as post:
                link.copy.cursor(Interest(prefix="b/"), lambda: None).close()
                with pytest.raises(ReadTimeout):
                    d.barrier(timeout=0.01)
                d.submit("key", 1)
                for _ in range(2):  # so that a whole step has run
                    with standing_still(d):
                        pass
        sent = {type(call.args[0]) for call in post.call_args_list}
        assert not sent & {msg.AskIndex, msg.AskQuery, msg.Subscribe}
        d.barrier()
