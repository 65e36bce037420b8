"""Each query shows a token's holder only what it may read, on each path to the answer (guarantee: Protected)."""

from itertools import product
from types import SimpleNamespace

import pytest

from replidict import AccessDenied
from replidict.calls import token_answers
from replidict.calls.token_answers import answer_for
from replidict.fsm import commands as cmd
from replidict.fsm.access.rights import Access
from replidict.fsm.values.codec import decode_key, encode_key
from replidict.messages import queries as q
from tests.support.internals import copy_of
from tests.support.state_machine import machine_after, perform
from tests.support.storage import put

ACCESS = Access("app", read=("a/x/",), write=("c/",))
KEYS = ["c/2", "a/x/1", "c/1", "a/x/2", "a/x", "a/y/1", "b/c/1", "d", 7]


@pytest.fixture
def copy():
    return SimpleNamespace(machine=machine_after(*(put(key, 0) for key in KEYS)))


def keys_in(answer):
    return [decode_key(row.key) for row in answer.rows]


@pytest.mark.parametrize("tries", [1, 0], ids=["by prefix", "from a snapshot"])
def test_a_listing_has_exactly_the_readable_keys(copy, monkeypatch, tries):
    monkeypatch.setattr(token_answers, "TRIES", tries)
    readable = KEYS[:4]
    assert set(keys_in(answer_for(ACCESS, copy, q.Pairs(None)))) == set(readable)
    for prefix in ["", "a/", "a/x", "a/x/1", "c/"]:
        keys = [key for key in readable if key.startswith(prefix)]
        assert answer_for(ACCESS, copy, q.Count(prefix.encode())).count == len(keys)
        assert keys_in(answer_for(ACCESS, copy, q.Last(prefix.encode()))) == keys[-1:]
        for after, limit, reverse in product(["a/x/1", "c/2"], [None, 1], [False, True]):
            query = q.Pairs(prefix.encode(), after.encode(), limit, reverse)
            page = [key for key in sorted(keys, reverse=reverse) if (key < after if reverse else key > after)]
            answer = answer_for(ACCESS, copy, query)
            assert sorted(keys_in(answer), reverse=reverse) == page[:limit], query
            assert answer.revision == copy.machine.revision


def test_a_listing_of_several_prefixes_never_shows_half_of_a_write(copy, monkeypatch):
    answer_to = token_answers.answer_to

    def answer_and_write(copy, query):
        answer = answer_to(copy, query)
        perform(copy.machine, cmd.Transact([], [put("a/x/1", 1), put("c/1", 1)]))
        return answer

    monkeypatch.setattr(token_answers, "answer_to", answer_and_write)
    answer = answer_for(ACCESS, copy, q.Pairs(b""))
    revisions = {decode_key(row.key): row.revision for row in answer.rows}
    assert revisions["a/x/1"] == revisions["c/1"] == answer.revision


def test_a_query_that_names_anything_forbidden_is_refused(copy):
    allowed = encode_key("c/1")
    forbidden = encode_key("d")
    for query in [
        q.Find([allowed, forbidden]),
        q.Find([allowed, encode_key(7)]),
        q.Find([allowed], q.Expected([(allowed, 1), (forbidden, 1)])),
        q.Find([], q.Expected([(forbidden, None)])),
        q.Holders("d"),
        q.ReadEntries("a/"),
        q.CountEntries("a/"),
        q.CountJobs(b"a/"),
        q.Jobs("a/", None, 0, None),
        q.Tokens(),
    ]:
        with pytest.raises(AccessDenied):
            answer_for(ACCESS, copy, query)


def test_a_lookup_does_not_show_the_size_of_the_dict(copy):
    assert answer_for(ACCESS, copy, q.Find([encode_key("c/1")])).count == 0


@pytest.mark.parametrize(
    "query", [q.Pairs(b"b/"), q.Count(b"b/"), q.Last(b"b/"), q.SumUsage(b"b/", None), q.CountJobs(b"b/", nested=True)]
)
def test_a_listing_without_a_readable_key_is_refused(copy, query):
    """An empty answer would look as if there were no such keys."""
    with pytest.raises(AccessDenied, match="may not read any keys that begin with 'b/'"):
        answer_for(ACCESS, copy, query)


def test_other_locks_and_queues_are_hidden_and_so_are_the_numbers_of_leases(d):
    def ask(query):
        return answer_for(ACCESS, copy_of(d), query)

    d.queue("c/jobs/").put(1)
    d.queue("b/c/jobs/").put(1)
    with d.register("c/service", 1):
        for query in (q.Find([encode_key("c/service")]), q.Pairs(b"c/s")):
            assert [row.lease for row in ask(query).rows] == [0]
    with d.lock("b/lock"), d.lock("c/lock"), d.queue("c/jobs/").get(timeout=60):
        for query in (q.Holders(None), q.Holders("c/lock")):
            assert [(name, each.request, each.lease) for name, each, _ in ask(query).holders] == [("c/lock", 0, 0)]
        assert [(row.job.request, row.job.lease) for row in ask(q.Jobs("c/jobs/", None, 0, None)).rows] == [(1, 0)]
        assert list(ask(q.CountJobs(b"", nested=True)).job_counts) == ["c/jobs/"]


def test_a_token_cannot_have_any_number_of_ranges_checked():
    """Each range that a transaction has read costs the node a search, so their number is limited."""

    def check(count):
        expected = q.Expected([], ranges=[(cmd.KeyRange(b"c/"), 0, 0)] * count)
        token_answers.check_query(ACCESS, q.Find([], expected))

    check(token_answers.RANGES_MAX)
    with pytest.raises(ValueError, match="a transaction may read at most"):
        check(token_answers.RANGES_MAX + 1)
