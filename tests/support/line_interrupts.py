"""Interrupts a call at a chosen line of the package, as Ctrl-C or another signal does."""

import linecache
import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import replidict

PACKAGE = str(Path(replidict.__file__).parent)


def _ctrl_c() -> None:
    raise KeyboardInterrupt


def interrupt_at_line(point: int, work: Callable[[], None], handler: Callable[[], object] = _ctrl_c) -> bool:
    """Run `work`, and call `handler` before the line of the package that follows the first `point` ones. Returns
    whether it got that far."""
    lines = 0
    reached = False

    def look(frame: FrameType, event: str, argument: object) -> Any:
        nonlocal lines, reached
        if not frame.f_code.co_filename.startswith(PACKAGE):
            return None
        line = linecache.getline(frame.f_code.co_filename, frame.f_lineno).strip()
        lines += event == "line" and line != "try:"  # `try:` does nothing, so nothing can be interrupted there
        if lines > point:
            sys.settrace(None)
            reached = True
            handler()
            return None
        return look

    sys.settrace(look)
    try:
        work()
    except KeyboardInterrupt:
        pass
    finally:
        sys.settrace(None)
    return reached
