"""Answers queries (see `messages.queries`). A copy that has all keys answers them itself. A partial copy sends them to
its node, which uses the same functions.

A *series* is a stream or a queue: the numbered entries under one prefix.
"""

from collections.abc import Callable
from typing import Any

from replidict.calls.entries import counts_of, dropped_from, entries_of, jobs_of, last_of, length_of, series_of
from replidict.errors import NotCommitted, ReadTimeout
from replidict.fsm import commands as cmd
from replidict.fsm.outcomes import Item
from replidict.fsm.queues import JobRecord, entry_prefix, key_of
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.transactions import conflicts_under
from replidict.fsm.values.equality import canonical_keys
from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.key_ranges import count_keys, items_under, pairs_in_order
from replidict.local_copy.locks import holders_in
from replidict.local_copy.usage import sum_usage
from replidict.local_copy.waiting import Steps, Waiter
from replidict.messages import queries as q
from replidict.messages.effects import Answer, Row
from replidict.runtime.threads import in_node_thread
from replidict.signals import reraise_if_from_signal


def ask_query(waiter: Waiter, query: q.Query, seconds: float, linearizable: bool = False) -> Steps[Answer]:
    """Return the answer to a query: from the copy if it has all keys, and otherwise from the node."""
    copy = waiter.copy
    yield from waiter.before_read(seconds, linearizable)
    if copy.prefixes is not None:
        return (yield from waiter.ask(query, seconds, linearizable))
    if linearizable:
        yield from waiter.read_barrier(seconds)
    return answer_to(copy, query)


def before_write(waiter: Waiter, query: q.Query, seconds: float) -> Steps[Answer]:
    """Like `ask_query`, for a write that depends on the answer. Raises `NotCommitted` if that doesn't come in time."""
    try:
        return (yield from ask_query(waiter, query, seconds))
    except ReadTimeout as error:
        raise NotCommitted(f"this write was not sent, because it needs a read first: {error}") from None


def answer_to(copy: DictCopy, query: q.Query) -> Answer:
    """Answer a query from a copy that has all keys. Any thread may call this, except for a `Find` that checks a
    transaction's reads: that needs the node's thread."""
    return _ANSWERS[type(query)](copy, query)


def is_quick(machine: StateMachine, query: q.Query) -> bool:
    """Whether the node's thread can answer a query at once, however large the dict is."""
    match query:
        case q.ReadEntries(prefix, limit=0, since=None):
            return prefix in machine.coordination.queues.series
        case q.CountJobs(prefix, nested):
            return nested or q.unpack_text(prefix) in machine.coordination.queues.series
        case q.Holders(name):
            return name is not None
    return isinstance(query, q.Find | q.Tokens | q.Quotas)


def finds_nothing(machine: StateMachine, query: q.Query) -> bool:
    """Whether this is one of the queries that precede the creation of a stream or queue, and is sure to find nothing.
    Unlike `answer_to`, this never sorts the dict. Only the node's thread may call it."""
    match query:
        case q.ReadEntries(prefix, after=0) if prefix not in machine.coordination.queues.series:
            was_destroyed = machine.coordination.queues.numbering.last_destroyed(prefix) > 0
            return not was_destroyed and machine.few_under(entry_prefix(prefix)) == []
        case q.Pairs(bytes(packed_prefix), limit=1, values=False):
            return machine.few_under(q.unpack_text(packed_prefix)) == []  # it returns None if it can't tell quickly
    return False


def row_of(machine: StateMachine, item: Item, values: bool = True, job: JobRecord | None = None) -> Row:
    """Describe an item and its expiry as a `Row` of an answer. Without `values`, the row's value is empty."""
    leases = machine.coordination.leases
    value = item.value if values else b""
    if (expiring := leases.expiring.get(item.position)) is None:
        return Row(item.key, value, item.revision, item.position, None, None, job)
    deadline = leases.deadline(item.position)
    lease = None if expiring.lease is None else 0  # 0 for any lease: a token's holder must not learn its number
    own_deadline = None if lease is None else leases.expiry(item.position)[0]
    return Row(item.key, value, item.revision, item.position, deadline, lease, job, expiring.wall_ms, own_deadline)


def _answer_find(copy: DictCopy, query: q.Find) -> Answer:
    """Look up the query's keys. If it has a transaction's earlier reads (`expected`), also say what has changed."""
    machine = copy.machine
    expected = query.expected
    changed = None
    items = machine.items if in_node_thread() else machine.readable  # partial copies don't hide expired keys
    rows = [row_of(machine, item) for key in canonical_keys(query.keys) if (item := items.get(key)) is not None]
    if expected is not None:  # `read_at=-1` has the ranges checked in any case
        reads = cmd.TransactUnder(expected.checks, [], expected.whole, ranges=expected.ranges, read_at=-1)
        changed = conflicts_under(machine, reads)
    return Answer(revision=machine.revision, rows=rows, count=len(items), changed=changed)


def _answer_pairs(copy: DictCopy, query: q.Pairs) -> Answer:
    """Return a page of the str keys with the query's prefix or, if that is None, all keys of the dict."""
    machine = copy.machine
    if query.prefix is None:
        revision = machine.settled
        items = [item for _, item in machine.copy().items()]
    else:
        after = None if query.after is None else q.unpack_text(query.after)
        revision, pairs = pairs_in_order(machine, q.unpack_text(query.prefix), after, query.limit, query.reverse)
        items = [item for _, item in pairs]
    return Answer(revision=revision, rows=[row_of(machine, item, query.values) for item in items])


def _answer_count(copy: DictCopy, query: q.Count) -> Answer:
    return Answer(count=count_keys(copy.machine, q.unpack_text(query.prefix)))


def _answer_last(copy: DictCopy, query: q.Last) -> Answer:
    item = last_item(copy.machine, q.unpack_text(query.prefix))
    return Answer(rows=[] if item is None else [row_of(copy.machine, item)])


def last_item(machine: StateMachine, prefix: str) -> Item | None:
    """Return the item that was inserted last, among those with a prefix or, if that is empty, among all."""
    if prefix:
        items: Any = items_under(machine, prefix)  # `Mapping` doesn't know that it can be reversed
        return next((items[key] for key in reversed(items)), None)
    while True:
        try:
            all_items = machine.items
            item = next(reversed(all_items.values()), None)
            if item is not None or not all_items:  # the iterator may also end early when the dict changes
                return item
        except RecursionError:
            raise
        except RuntimeError:  # the dict changed between the calls to `reversed` and `next`
            reraise_if_from_signal()


def _answer_holders(copy: DictCopy, query: q.Holders) -> Answer:
    return Answer(holders=holders_in(copy.machine, query.name))


def _answer_entries(copy: DictCopy, query: q.ReadEntries) -> Answer:
    """Return entries of a stream or queue: those after a number or, with `since`, those written after a revision."""
    # The order of the reads matters, because the stream may change meanwhile. The newest number is read before the
    # entries, and the `Series` after them, so that the caller can tell whether it has missed an entry.
    machine = copy.machine
    prefix = query.prefix
    after = query.after
    newest_number = last_of(copy, prefix)
    if query.since is not None:
        after = newest_number  # go back from there to the last entry that was not written after `since`
        while (item := machine.find(key_of(prefix, after))) is not None and item.revision > query.since:
            after -= 1
    rows = [row_of(machine, item, query.values) for _, _, item in entries_of(copy, prefix, after, query.limit)]
    series = series_of(copy, prefix)
    return Answer(rows=rows, count=newest_number, series=series, position=after, dropped=dropped_from(copy, prefix))


def _answer_count_entries(copy: DictCopy, query: q.CountEntries) -> Answer:
    return Answer(count=length_of(copy, query.prefix))


def _answer_count_jobs(copy: DictCopy, query: q.CountJobs) -> Answer:
    """Count the jobs of one queue or, with `nested`, of each queue under the prefix, by the rest of its name."""
    outer_prefix = q.unpack_text(query.prefix)
    if not query.nested:
        return Answer(job_counts={"": counts_of(copy, outer_prefix)})
    indexes = copy.machine.coordination.queues.indexes.copy()
    counts = {
        prefix[len(outer_prefix) :]: index.counts()
        for prefix, index in indexes.items()
        if prefix.startswith(outer_prefix)
    }
    return Answer(job_counts=counts)


def _answer_jobs(copy: DictCopy, query: q.Jobs) -> Answer:
    jobs = jobs_of(copy, query.prefix, query.state, query.after, query.limit)
    return Answer(rows=[row_of(copy.machine, item, query.values, job) for job, item in jobs])


def _answer_tokens(copy: DictCopy, query: q.Tokens) -> Answer:
    by_id = copy.machine.coordination.tokens.by_id
    tokens = by_id.copy().values() if query.token_id is None else [by_id.get(query.token_id)]
    return Answer(tokens=[token for token in tokens if token is not None])


def _answer_quotas(copy: DictCopy, query: q.Quotas) -> Answer:
    table = copy.machine.quotas
    accounts = table.under(q.unpack_text(query.under)) if table else []
    return Answer(quotas=[(a.prefix, a.row.max_bytes, a.row.evict, a.used_bytes, a.row.evicted) for a in accounts])


_ANSWERS: dict[type[q.Query], Callable[[DictCopy, Any], Answer]] = {
    q.Find: _answer_find,
    q.Pairs: _answer_pairs,
    q.Count: _answer_count,
    q.Last: _answer_last,
    q.Holders: _answer_holders,
    q.ReadEntries: _answer_entries,
    q.CountEntries: _answer_count_entries,
    q.CountJobs: _answer_count_jobs,
    q.Jobs: _answer_jobs,
    q.Tokens: _answer_tokens,
    q.Quotas: _answer_quotas,
    q.SumUsage: lambda copy, query: sum_usage(copy.machine, query),
}
