"""Turns the exception that ended an attempt into the text that is stored with the job."""

from collections.abc import Iterator
from itertools import islice

from replidict.errors import ReplidictError
from replidict.fsm.queues import ERROR_MAX
from replidict.signals import reraise_if_from_signal
from replidict.text import shortened

SHOWN_MAX = 8
"""How many exceptions a text names."""

VISITED_MAX = 1000
"""How many members of groups and causes are looked at."""


def error_text(reason: str | BaseException, unrelated: BaseException | None = None) -> str:
    """Return the text for a reason, or for an exception with its causes and the members of its groups.

    `unrelated` is an exception that was already being handled when the job was taken, and so is not a cause.
    """
    if isinstance(reason, str):
        return _cut(reason, ERROR_MAX)
    links: dict[str, str] = {}  # the text of each exception, with the words before it, such as "; caused by "
    for link, error in islice(_related(reason, unrelated), VISITED_MAX):
        links.setdefault(_describe(error), link if links else "")
    texts = [link + text for text, link in links.items()]
    if len(texts) > SHOWN_MAX:
        texts[SHOWN_MAX - 1 : -1] = ["; ..."]  # the last is often the root cause
    # Each text gets an equal share of the room that is left, so that one long message doesn't hide the others.
    room = ERROR_MAX
    shortest_first = sorted(range(len(texts)), key=lambda index: len(texts[index]))
    for already_cut, index in enumerate(shortest_first):
        fair_share = room // (len(texts) - already_cut)
        texts[index] = _cut(texts[index], fair_share)
        room -= len(texts[index])
    return "".join(texts)


def _related(error: BaseException, unrelated: BaseException | None) -> Iterator[tuple[str, BaseException]]:
    """Yield an exception, its causes and the members of its groups, each with the words that link it to the previous
    one. The members of a group come before the group, whose own message rarely says much."""
    stack = [("", error, False)]  # the flag says whether this is a group whose members are done
    seen = {id(error)}
    while stack:
        link, error, are_members_done = stack.pop()
        if isinstance(error, BaseExceptionGroup) and not are_members_done:
            stack.append(("; in ", error, True))
            members = error.exceptions[: VISITED_MAX // 2]
            # The first member takes the group's place, and so its link.
            related = [(link if index == 0 else "; ", each) for index, each in enumerate(members)]
        else:
            yield link, error
            related = _causes(error, unrelated)
        for link, each in reversed(related):
            if id(each) not in seen:
                seen.add(id(each))
                stack.append((link, each, False))


def _causes(error: BaseException, unrelated: BaseException | None) -> list[tuple[str, BaseException]]:
    """Return the cause that a traceback would show, if it explains anything."""
    if error.__suppress_context__:
        # This package's errors quote their cause.
        link = "; caused by "
        cause = None if isinstance(error, ReplidictError) else error.__cause__
    else:
        link = "; while handling "
        cause = error.__context__
    # Every timeout of asyncio is caused by a `CancelledError`, which is not an `Exception`.
    return [(link, cause)] if isinstance(cause, Exception) and cause is not unrelated else []


def _describe(error: BaseException) -> str:
    try:
        message = error.message if isinstance(error, BaseExceptionGroup) else str(error)
    except Exception:  # noqa: BLE001 -- the job must be given back, whatever the program's exception does
        reraise_if_from_signal()
        message = ""
    return _cut(f"{type(error).__name__}: {message}" if message else type(error).__name__, ERROR_MAX)


def _cut(text: str, length: int) -> str:
    without_surrogates = text[: length + 1].encode(errors="backslashreplace").decode()
    return shortened(without_surrogates, length)
