"""Handles a plain read of an `AsyncDict` that has to ask the node, which would block the event loop. Such a read raises
an error, except inside `AsyncDict.read`, which awaits the answer and then runs the read again."""

import threading
from collections.abc import Callable

from replidict.calls.remote_read_set import Answers, Unanswered
from replidict.calls.token_answers import check_query
from replidict.errors import ReadTimeout, ReplidictError
from replidict.fsm.values.codec import decode_key
from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.waiting import Steps, Waiter, on_write
from replidict.messages import queries
from replidict.messages.effects import Answer
from replidict.text import brief


class _Reading(threading.local):
    """Set while this thread runs a function for `AsyncDict.read`: the dict's copy, and the answers so far."""

    current: tuple[DictCopy, Answers] | None = None


_reading = _Reading()


def ask_without_waiting(
    copy: DictCopy, query: queries.Query, seconds: float | None = None, *, instead: str | None = None
) -> Answer:
    """The `Asker` of an `AsyncDict`. Inside `AsyncDict.read`, return a known answer or raise `Unanswered`. Elsewhere,
    raise an error that says what to use `instead`. By default, that depends on the query."""
    if copy.access is not None:
        check_query(copy.access, query)
    reading_copy, answers = _reading.current or (None, None)
    if answers is not None and reading_copy is copy:
        return answers.ask(query)
    if isinstance(query, queries.Find) and query.keys:
        problem = f"the key {brief(decode_key(query.keys[0]))} is not copied"
        awaited = "`await a.get(key)` or `await a.read(function)`"
    elif isinstance(query, queries.Find | queries.Pairs | queries.Count):
        problem = "not all of these keys are copied"
        awaited = "`await a.read(a.scan, prefix)`, `await a.read(len, a)` or, for a queue, `await a.read(len, jobs)`"
    else:
        problem = "this process has no copy of the locks, queues and streams"
        awaited = "`await a.read(function)`, as in `await a.read(len, jobs)` or `await a.read(a.leader, name)`"
    advice = f"use {instead or awaited}, or change copy="
    if instead is None and on_write.get() is not None:  # in the body of a transaction
        advice += ". A transaction's function may be `async def`, and can read keys through `t` without await"
    raise ReplidictError(f"{problem}, and asking the node would block the event loop: {advice}")


def repeat_with_answers[Returned](waiter: Waiter, function: Callable[[], Returned], seconds: float) -> Steps[Returned]:
    """Call a function. Each time that it needs the node, wait for the answer and call the function again."""
    copy = waiter.copy
    answers = Answers()
    deadline = copy.clock() + seconds
    seconds_left = seconds
    is_late = False
    yield from waiter.until_readable(seconds)
    while True:
        outer_read = _reading.current
        _reading.current = (copy, answers)
        try:
            return function()
        except Unanswered:
            pass
        finally:
            _reading.current = outer_read
        if is_late:
            raise ReadTimeout(
                f"the function of read() still needed the node after {seconds:g} s. It runs again after each answer, "
                "so it must make the same few reads each time: for many keys, use get_many()"
            )
        yield from answers.fetch(waiter, seconds_left, is_late=False)
        seconds_left = copy.time_left(deadline, seconds)
        is_late = not seconds_left
