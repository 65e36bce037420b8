"""Answers the queries of a token's holder, with only what it may read.

Rules:

1. A query that is not in `TOUCHES` is refused, and so is one that names a key, queue, stream or lock that the token may
   not read. A query for a prefix is answered as if the dict had only what the token may read. It is refused if the
   token may read no key with that prefix.
2. An answer doesn't show the numbers of leases and requests. A member counts its leases upwards, so a token's holder
   could otherwise take the number of another program's next lease.
"""

from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any, NamedTuple

from msgspec.structs import replace

from replidict.calls.answers import answer_to, row_of
from replidict.fsm.access.arguments import RANGES_MAX, TOO_MANY_RANGES
from replidict.fsm.access.guard import QUERY_KEYS_MAX, TOO_MANY_KEYS, as_seen_by
from replidict.fsm.access.rights import Access, Touch
from replidict.fsm.access.touches import key_touch, nothing, only_trusted
from replidict.fsm.access.work import count_keys
from replidict.fsm.key_range import range_after
from replidict.fsm.values.equality import canonical_key, canonical_keys
from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.key_ranges import TRIES
from replidict.local_copy.usage import sum_usage
from replidict.messages import queries as q
from replidict.messages.effects import Answer, Row
from replidict.runtime.long_work import with_keep_alive_by_size


def _touched_keys(query: q.Find) -> Iterable[Touch]:
    checked = [] if query.expected is None else [key for key, _ in query.expected.checks]
    keys = [*query.keys, *checked]
    if count_keys(keys) > QUERY_KEYS_MAX:
        raise ValueError(TOO_MANY_KEYS)
    return (key_touch(key, writes=False) for key in with_keep_alive_by_size(keys))


def _touched_listing(query: Any) -> list[Touch]:
    return [Touch("listing", q.unpack_text(query.prefix or b""), writes=False)]


def _touched_entries(query: Any) -> list[Touch]:
    return [Touch("entries", query.prefix, writes=False)]


def _touched_lock(query: q.Holders) -> list[Touch]:
    return [] if query.name is None else [Touch("lock", query.name, writes=False)]


def _touched_queues(query: q.CountJobs) -> list[Touch]:
    return _touched_listing(query) if query.nested else [Touch("entries", q.unpack_text(query.prefix), writes=False)]


def check_query(access: Access, query: q.Query) -> None:
    """Raise `AccessDenied` if a token may not send this query, or `ValueError` if it exceeds a limit."""
    if type(query) not in TOUCHES:
        access.check(Touch("cluster", f"use the query {type(query).__name__}"))
    for touch in TOUCHES[type(query)].touches(query):
        access.check(touch)
    for field in query.__struct_fields__:
        value = getattr(query, field)
        if type(value) is int and not 0 <= value < 2**63:
            raise ValueError(f"the {field} of {type(query).__name__} is out of range: it must be from 0 to 2**63 - 1")
    if isinstance(query, q.Find) and query.expected is not None and len(query.expected.ranges) > RANGES_MAX:
        raise ValueError(TOO_MANY_RANGES)


def answer_for(access: Access, copy: DictCopy, query: q.Query) -> Answer:
    """Like `answer_to`, for a token's holder. Raises the errors of `check_query`."""
    check_query(access, query)
    return TOUCHES[type(query)].answer(access, copy, query)


def _answer_in_full(access: Access, copy: DictCopy, query: q.Query) -> Answer:
    """Answer a query without filtering, because it reads only what it names. A listing, or a query that names nothing,
    needs the right to read all keys."""
    named = [touch for touch in TOUCHES[type(query)].touches(query) if touch.kind != "listing"]
    access.check(*named or [Touch("prefix", "", writes=False)])
    return answer_to(copy, query)


def _answer_find(access: Access, copy: DictCopy, query: q.Find) -> Answer:
    if (expected := query.expected) is not None:
        expected = replace(expected, ranges=as_seen_by(access, copy.machine, expected.ranges))
    distinct = dict(zip(canonical_keys(query.keys), query.keys, strict=True))  # equal keys get one row
    answer = answer_to(copy, q.Find([*distinct.values()], expected))
    return answer if access.reads_all else replace(answer, count=0)


def _answer_holders(access: Access, copy: DictCopy, query: q.Holders) -> Answer:
    holders = [each for each in answer_to(copy, query).holders if access.allows(Touch("lock", each[0], False))]
    return Answer(holders=[(name, replace(ticket, request=0, lease=0), n) for name, ticket, n in holders])


def _answer_count_jobs(access: Access, copy: DictCopy, query: q.CountJobs) -> Answer:
    counts = answer_to(copy, query).job_counts
    under = q.unpack_text(query.prefix)
    return Answer(job_counts={rest: each for rest, each in counts.items() if access.may_read(under + rest)})


def _answer_jobs(access: Access, copy: DictCopy, query: q.Jobs) -> Answer:
    return Answer(rows=[*map(_without_request, answer_to(copy, query).rows)])


def _answer_quotas(access: Access, copy: DictCopy, query: q.Quotas) -> Answer:
    return Answer(quotas=[each for each in answer_to(copy, query).quotas if access.may_read(each[0])])


def _answer_usage(access: Access, copy: DictCopy, query: q.SumUsage) -> Answer:
    return sum_usage(copy.machine, query, access.visible(q.unpack_text(query.prefix)))


def _without_request(row: Row) -> Row:
    """Hide the numbers of a job's request and lease, but not that the job is running. From them, a token's holder could
    guess the number of another program's next lease."""
    return row if row.job is None else replace(row, job=replace(row.job, request=min(row.job.request, 1), lease=0))


def _answer_visible_keys(access: Access, copy: DictCopy, query: q.Pairs | q.Count | q.Last) -> Answer:
    """Answer a query for a prefix with only the keys that the token may read. If those are under several prefixes, run
    the query for each, and combine the answers."""
    query_prefix = q.unpack_text(query.prefix or b"")
    if access.may_read(query_prefix):
        return answer_to(copy, query)
    prefixes = access.visible(query_prefix)
    if len(prefixes) == 1:
        return answer_to(copy, replace(query, prefix=q.pack_text(prefixes[0])))
    for _ in range(TRIES):
        if (answer := _answer_if_unchanged(copy, query, prefixes)) is not None:
            return answer
    return _answer_from_snapshot(copy, query, prefixes)  # these keys keep changing


def _answer_if_unchanged(copy: DictCopy, query: q.Pairs | q.Count | q.Last, prefixes: tuple[str, ...]) -> Answer | None:
    """Combine the answers for these prefixes. Returns None unless they are all from one moment."""
    view = copy.machine.frozen_view(hide=False, if_small=True)  # it records the changes from now on
    if view is None:  # the dict was always in the middle of a change
        return None
    answers = [answer_to(copy, replace(query, prefix=q.pack_text(prefix))) for prefix in prefixes]
    has_changed = any(type(key) is str and key.startswith(prefixes) for key in view.changed_keys())
    if not view.is_of(copy.machine.items) or has_changed:
        return None
    rows = [row for answer in answers for row in answer.rows]
    return _combine_rows(query, view.revision, rows, sum(answer.count for answer in answers))


def _answer_from_snapshot(copy: DictCopy, query: q.Pairs | q.Count | q.Last, prefixes: tuple[str, ...]) -> Answer:
    """Answer a query for these prefixes from a copy of the whole dict."""
    machine = copy.machine
    revision = machine.settled
    items = machine.copy()
    if isinstance(query, q.Pairs):
        after = None if query.after is None else q.unpack_text(query.after)
        key_range = range_after("", after, query.reverse)
        with_values = query.values
    else:
        key_range = range_after("", after=None, reverse=False)
        with_values = True
    rows = [row_of(machine, items[key], with_values) for key in key_range.among(items) if key.startswith(prefixes)]
    return _combine_rows(query, revision, rows, len(rows))


def _combine_rows(query: q.Pairs | q.Count | q.Last, revision: int, rows: list[Row], count: int) -> Answer:
    if isinstance(query, q.Count):
        return Answer(count=count)
    if isinstance(query, q.Last):
        return Answer(rows=sorted(rows, key=attrgetter("position"))[-1:])
    rows.sort(key=lambda row: str(canonical_key(row.key)), reverse=query.reverse)
    return Answer(revision=revision, rows=rows[: query.limit])


class _Rule(NamedTuple):
    touches: Callable[[Any], Iterable[Touch]]
    answer: Callable[[Access, DictCopy, Any], Answer]


TOUCHES: dict[type, _Rule] = {
    q.Find: _Rule(_touched_keys, _answer_find),
    q.Pairs: _Rule(_touched_listing, _answer_visible_keys),
    q.Count: _Rule(_touched_listing, _answer_visible_keys),
    q.Last: _Rule(_touched_listing, _answer_visible_keys),
    q.SumUsage: _Rule(_touched_listing, _answer_usage),
    q.Holders: _Rule(_touched_lock, _answer_holders),
    q.ReadEntries: _Rule(_touched_entries, _answer_in_full),
    q.CountEntries: _Rule(_touched_entries, _answer_in_full),
    q.CountJobs: _Rule(_touched_queues, _answer_count_jobs),
    q.Jobs: _Rule(_touched_entries, _answer_jobs),
    q.Quotas: _Rule(nothing, _answer_quotas),
    q.Tokens: _Rule(only_trusted("list the tokens"), _answer_in_full),
}
"""For each query: what it names, and the function that answers a token."""
