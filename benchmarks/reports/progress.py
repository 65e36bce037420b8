"""Shows what a run is doing. It writes to stderr, so that stdout has only the results."""

import shutil
import sys
from time import monotonic

CLEAR_LINE = "\r\x1b[K"


class Progress:
    """On a terminal, each step replaces the one before. Elsewhere, each gets a line of its own."""

    def __init__(self) -> None:
        self._start = monotonic()

    def show(self, step: str) -> None:
        """Show a step, after the time since the start."""
        minutes, seconds = divmod(int(monotonic() - self._start), 60)
        line = f"[{minutes}:{seconds:02}] {step}"
        if sys.stderr.isatty():
            width = shutil.get_terminal_size().columns - 1  # a line that wraps can't be replaced
            print(CLEAR_LINE + line[:width], end="", file=sys.stderr, flush=True)
        else:
            print(line, file=sys.stderr, flush=True)

    def clear(self) -> None:
        """Remove the last step from a terminal. Call this before you print something else."""
        if sys.stderr.isatty():
            print(CLEAR_LINE, end="", file=sys.stderr, flush=True)
