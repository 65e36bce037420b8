"""A node answers each query of a process once, and a linearizable one only if its own copy is known to be current."""

from collections import defaultdict, deque
from unittest.mock import Mock, patch

import pytest

from replidict.calls.answers import finds_nothing
from replidict.errors import StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.queues import key_of
from replidict.fsm.values.codec import decode, decode_key, encode_key
from replidict.local_copy.reads import Read
from replidict.messages import effects as fx
from replidict.messages.copy_messages import AskQuery
from replidict.messages.queries import Count, Expected, Find, Pairs, ReadEntries, encode_query
from replidict.node.serving import chunks, pending_queries
from replidict.node.serving.pending_queries import PendingQueries
from replidict.raft.replication import Replication
from replidict.transport.framing import WireError
from tests.simulator.connected import both_ways, connected
from tests.support.partial_copies import ask, serving
from tests.support.state_machine import new_state_machine, perform
from tests.support.storage import put

KEYS = ["a/1", "a/2", "a/3", "ab", "b"]
GET = Find([encode_key("b")])
GET_MANY = Find([*map(encode_key, KEYS)])
PAGE = Pairs(b"a/", limit=2)
LISTING = Pairs(None)
QUERIES = [GET, GET_MANY, Find(GET.keys, Expected([])), PAGE, LISTING, Count(b"a/")]


def test_a_leader_without_a_majority_answers_no_linearizable_get():
    """Nor does it answer any other linearizable query, until the majority is back. It still answers plain ones."""
    with serving(2) as served:
        served.write(put("b", 1))
        process = served.connect()
        served.catch_up(process)
        links = both_ways(served.leader.address, served.cluster.machines)
        served.cluster.network.block(links)
        reads = [ask(process, query, linearizable=True) for query in QUERIES]
        barrier = Read(lambda: None)
        process.copy.reads.submit(barrier)
        for query in QUERIES:
            served.result(ask(process, query))
        assert served.node.engine.state.is_leader and not any(read.answered for read in [*reads, barrier])
        served.cluster.network.unblock(links)
        assert [served.result(read).revision for read in reads[:-1]] == [1] * 5


def test_a_follower_that_lags_answers_a_linearizable_get_with_the_latest_value():
    """A plain get shows that it doesn't have that value yet."""
    with serving(3) as served:
        served.write(put("b", "old"))
        follower = next(address for address in served.cluster.machines if address != served.leader.address)
        process = connected(served.listeners, follower, copy=())
        served.catch_up(process)
        link = [(served.leader.address, follower)]
        served.cluster.network.block(link)
        served.write(put("b", "new"))
        reads = [ask(process, GET, linearizable=each) for each in (True, False)]
        served.result(reads[1])
        served.cluster.network.unblock(link)
        assert [decode(served.result(read).rows[0].value) for read in reads] == ["new", "old"]


class Owner:
    """Does what a feed does with its queries, but only after it was woken. Workers run when the test says so."""

    def __init__(self, served):
        self.served = served
        self.jobs = []
        self.gatherings = deque()
        self.wake = Mock()
        self.queries = PendingQueries(served.node, self, self.gatherings, self.wake)

    def put(self, name, job):
        self.jobs.append(job)
        return True

    def ask(self, number, query, linearizable=False):
        self.queries.ask(AskQuery(number, encode_query(query), linearizable))

    def run_worker(self):
        self.jobs.pop()()
        self.served.wait(0.05)

    def send(self):
        """Return the number of each query that is answered now, with its keys or the name of its error."""
        queries = self.queries
        effects = []
        while self.wake.called and (self.gatherings or queries.can_scan or queries.pages or queries.due()):
            if self.gatherings:
                self.gatherings[0].advance()
                if self.gatherings[0].is_done:
                    self.gatherings.popleft()
            if queries.can_scan:
                queries.begin_scan()
            try:
                effects.append(next(queries.pages or iter(())))
            except StopIteration:
                queries.pages = None
            if queries.due():
                effects += queries.take_answers()
        self.wake.reset_mock()
        keys = defaultdict(list)
        for effect in filter(None, effects):
            keys[effect.number] += [decode_key(row.key) for row in effect.rows]
        answers = [effect for effect in effects if type(effect) is fx.Answer]
        return sorted((each.number, each.error[0] if each.error else sorted(keys[each.number])) for each in answers)


@pytest.fixture
def owner(monkeypatch):
    """For a node that needs a message for each row, and has to confirm each linearizable query."""
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1)
    with serving() as served:
        served.write(*(put(key, 0) for key in KEYS))
        monkeypatch.setattr(pending_queries, "is_current", lambda node: False)
        yield Owner(served)


@pytest.fixture
def large_dict(monkeypatch):
    monkeypatch.setattr(chunks, "SEARCH_AT_ONCE", 1)


def test_each_query_gets_exactly_its_own_rows(owner):
    """That also holds if several are pending, and one of them is malformed."""
    cases = [
        (LISTING, KEYS),
        (Pairs(b"a/", after=b"a/1"), ["a/2", "a/3"]),
        (Pairs(b"a/", after=b"a/2", reverse=True), ["a/1"]),
        (Pairs(b"\xff"), "ReplidictError"),
        (PAGE, ["a/1", "a/2"]),
        (GET_MANY, KEYS),
    ]
    for number, (query, _) in enumerate(cases):
        owner.ask(number, query)
    assert owner.send() == [*enumerate(expected for _, expected in cases)]


def test_a_scan_of_a_large_dict_delays_only_other_scans(owner, large_dict):
    """A process gets one worker at a time, even if it cancels its scan."""
    for number, query in enumerate([PAGE, PAGE, LISTING, GET]):
        owner.ask(number, query)
    assert owner.send() == [(3, ["b"])]
    owner.queries.cancel(0)
    assert not owner.queries.can_scan
    owner.run_worker()
    assert owner.send() == []
    owner.queries.cancel(3)
    owner.run_worker()
    assert owner.send() == [(1, ["a/1", "a/2"]), (2, KEYS)]


def test_a_listing_that_takes_several_steps_is_complete_and_from_one_moment(owner, large_dict):
    """Its pages wait until all keys are gathered."""
    owner.ask(0, LISTING)
    owner.queries.begin_scan()
    assert next(owner.queries.pages) is None
    owner.served.write(cmd.Delete(encode_key("b")), put("c", 0))
    assert owner.send() == [(0, KEYS)]


def test_only_the_read_of_one_key_takes_the_short_path(owner):
    """Other queries may take long, which would hold up the node."""
    answers = [owner.queries.look_up(AskQuery(0, encode_query(query), False)) for query in QUERIES]
    assert [query for query, answer in zip(QUERIES, answers, strict=True) if answer] == [GET]


def test_a_query_can_be_cancelled_while_the_members_are_asked():
    """Their confirmation doesn't bring it back."""
    with serving(2) as served:
        owner = Owner(served)
        owner.ask(0, GET, linearizable=True)
        served.until(lambda: not served.node.reads.new, "the node asks the other member")
        owner.queries.cancel(0)
        served.wait(0.2)
        assert owner.send() == []


def test_a_scan_fails_if_no_thread_can_be_started(owner, large_dict):
    """Later scans are not held up."""
    owner.put = lambda name, job: False
    owner.ask(0, PAGE)
    owner.ask(1, LISTING)
    assert owner.send() == [(0, "ReplidictError"), (1, KEYS)]


def test_a_cancelled_query_is_not_answered(owner):
    """It may be running, queued, finished or unconfirmed."""
    for number, query in enumerate([LISTING, PAGE, GET, Pairs(b"\xff")]):
        owner.ask(number, query)
    owner.ask(4, GET, linearizable=True)
    owner.queries.begin_scan()
    for number in range(5):
        owner.queries.cancel(number)
    owner.served.wait(0.05)
    assert owner.send() == []


def test_a_process_that_has_gone_is_not_woken(owner, large_dict):
    """Neither a late confirmation nor a worker makes the node serve it again."""
    owner.ask(0, PAGE)
    owner.ask(1, GET, linearizable=True)
    owner.send()
    owner.queries.end()
    owner.run_worker()
    assert not owner.wake.called and owner.queries.pages is None


def test_a_process_may_have_only_so_many_queries(owner, monkeypatch):
    """They count at every stage, so that nothing piles up in the node."""
    monkeypatch.setattr(pending_queries, "PENDING_MAX", 4)
    for number, query in enumerate([PAGE, GET, Pairs(b"\xff")]):
        owner.ask(number, query)
    owner.ask(3, GET, linearizable=True)
    with pytest.raises(WireError, match="over 4 queries"):
        owner.ask(4, GET)


@pytest.mark.parametrize("state", ["read_only", "failure"])
def test_a_node_with_a_broken_disk_refuses_linearizable_queries(state):
    """Even the only member does, which otherwise needs no confirmation."""
    with serving() as served:
        owner = Owner(served)
        error = StorageError("the disk is gone")
        served.node.reads.stop(error)
        setattr(served.node, state, error)
        owner.ask(0, GET, linearizable=True)
        assert owner.send() == [(0, "StorageError")]


@pytest.mark.parametrize("has_leader", [True, False])
def test_a_scan_that_lacks_an_expired_key_waits_until_that_is_removed(owner, has_leader):
    """Otherwise the key would seem to come back in the process's next read. Without a leader, it doesn't wait."""
    node = owner.served.node
    owner.served.write(cmd.Expire(encode_key("a/1"), 500))
    assert node.machine.hide_expired(node.machine.coordination.clock.now + 600)
    owner.ask(0, PAGE)
    assert owner.send() == []
    if has_leader:
        owner.served.until(lambda: "a/1" not in node.machine.items, "the key is removed")
    else:
        node.engine.state.leader = None
    assert owner.queries.due() == [0]


def test_a_linearizable_get_does_not_find_an_expired_key():
    """It is not enough that the node hides the key from its own readers. The query waits until the key is removed."""
    with serving(2) as served:
        owner = Owner(served)
        served.write(cmd.Expiring(put("b", 1), 100, None))
        with patch.object(Replication, "advance_commit_index"):
            served.until(lambda: served.node.machine.hidden, "the key is hidden")
            owner.ask(0, GET, linearizable=True)
            served.wait(0.2)
            assert owner.send() == []
        served.write(put("other", 1))
        assert owner.send() == [(0, [])]


@pytest.mark.parametrize("query", [ReadEntries("s/"), Pairs(b"s/", limit=1, values=False)])
def test_a_search_that_gives_up_is_no_empty_answer(query):
    """If the keys are too many to find without a scan, the node must not skip the scan."""
    machine = new_state_machine()
    assert finds_nothing(machine, query)
    perform(machine, put(key_of("s/", 1), 0))
    assert machine.few_under("s/") is None
    assert not finds_nothing(machine, query)


def test_a_stream_without_entries_is_no_empty_answer():
    """The answer must still have the stream's numbering."""
    machine = new_state_machine()
    machine.coordination.queues.begin("s/", jobs=False)
    assert not finds_nothing(machine, ReadEntries("s/"))
