"""Prunes the queues of what a partial copy has yet to send, which would otherwise grow while no node answers."""

from collections import deque
from collections.abc import Callable


def keep_only[Element](queue: deque[Element], is_needed: Callable[[Element], bool]) -> None:
    """Remove the elements that are not needed, and keep the others in order. Other threads may append meanwhile."""
    elements = [queue.popleft() for _ in range(len(queue))]
    queue.extendleft(filter(is_needed, reversed(elements)))
