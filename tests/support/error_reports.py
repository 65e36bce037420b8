"""What sentry-sdk reports about an error. Nothing is sent."""

from __future__ import annotations

import pytest
from sentry_sdk.utils import event_from_exception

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


def leaks_of(call) -> list[str]:
    """Return the variables that contain `MARKER` in the report of a call that fails."""
    return [name for name, value in variables_in_report(error_of(call)) if MARKER in value]
