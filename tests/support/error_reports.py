"""What Sentry, Django's debug page and loguru report about an error. Nothing is sent."""

import re
from traceback import format_exception, walk_tb

import pytest
from django.template.defaultfilters import pprint
from loguru import logger
from sentry_sdk.utils import event_from_exception

import replidict
from replidict import ReplidictError

MARKER = "of-another-user"
OTHERS = {f"sessions/{MARKER}-{number}": MARKER for number in range(3)}
"""Entries that no failing call asks for. Store them first, because a report has only the first few of a mapping."""


def error_of(call) -> Exception:
    """Return what a call raises."""
    with pytest.raises((ReplidictError, KeyError, TypeError)) as failure:
        call()
    return failure.value


def variables_in_report(error: Exception) -> list[tuple[str, str]]:
    """Return the name and the text of each variable in the package's frames."""
    event, _ = event_from_exception(error)
    frames = [frame for each in event["exception"]["values"] for frame in each.get("stacktrace", {}).get("frames", ())]
    own_frames = [frame for frame in frames if frame["module"].startswith("replidict.")]
    assert own_frames, error
    return [(name, str(value)) for frame in own_frames for name, value in frame["vars"].items()]


def reports_of(error: Exception) -> dict[str, str]:
    """Return what each reporter shows of an error's messages, and of the package's frames."""
    return {
        "traceback": "".join(format_exception(error)),
        "Sentry": str(variables_in_report(error)),
        "Django": _django_report(error),
        "loguru": _loguru_report(error),
    }


def _django_report(error: BaseException | None) -> str:
    """Format the variables as the debug page does. The page itself would need Django's global settings."""
    if error is None:
        return ""
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    own_frames = [frame for frame in frames if frame.f_globals.get("__name__", "").startswith("replidict.")]
    texts = [pprint(value) for frame in own_frames for value in frame.f_locals.values()]
    return "\n".join([*texts, _django_report(error.__cause__ or error.__context__)])


def _loguru_report(error: Exception) -> str:
    messages: list[str] = []
    logger.configure(handlers=[{"sink": messages.append, "backtrace": False}])
    logger.opt(exception=error).error("failed")
    frames = re.split(r'\n[ >] File "', "".join(messages))
    return "".join(frame for frame in frames if frame.startswith(replidict.__path__[0]))


def leaks_of(call) -> list[str]:
    """Return the reporters that show `MARKER` for a call that fails."""
    return [reporter for reporter, text in reports_of(error_of(call)).items() if MARKER in text]
