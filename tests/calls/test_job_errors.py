"""The text that is stored as a job's error."""

from asyncio import CancelledError

from replidict.calls.job_errors import error_text
from replidict.fsm.queues import ERROR_MAX


def with_cause(error, cause):
    error.__cause__ = cause
    return error


def test_the_members_of_groups_come_first_and_only_once():
    """The text for an exception group lists its member errors first, each once, and then the groups. The order matters
    because a full dict stores only the beginning of the text."""
    inner = ExceptionGroup("inner", [with_cause(KeyError("k"), OSError("disk")), OSError("full")])
    assert error_text(BaseExceptionGroup("outer", [OSError("full"), inner])) == (
        "OSError: full; KeyError: 'k'; caused by OSError: disk; in ExceptionGroup: inner; in ExceptionGroup: outer"
    )


def test_causes_are_shown_as_in_a_traceback():
    """`error_text` shows an error's context and cause as a traceback does, and stops at a cycle. It leaves out a
    cancellation, and an error that was being handled before the job was taken."""
    error = ValueError("cleanup")
    first = OSError("full")
    error.__context__ = first
    first.__context__ = error
    assert error_text(error) == "ValueError: cleanup; while handling OSError: full"
    assert error_text(error, first) == error_text(with_cause(error, None)) == "ValueError: cleanup"
    assert error_text(with_cause(TimeoutError(), CancelledError())) == "TimeoutError"


def test_the_text_is_bounded_and_keeps_the_root_cause():
    """`error_text` stays within `ERROR_MAX` and still shows the root cause, even for long messages, wide groups, and
    groups nested deeper than the recursion limit."""
    long = OSError("full")
    deep = long
    for number in range(50):
        long = with_cause(ValueError(f"{number}" * 5000), long)
    for number in range(2000):
        deep = ExceptionGroup(f"{number}", [deep])
    wide = ExceptionGroup("many", [OSError("full"), *map(KeyError, range(5000))])
    for text in map(error_text, (long, deep, wide)):
        assert len(text) <= ERROR_MAX and "OSError: full" in text and "; ..." in text
