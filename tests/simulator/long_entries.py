"""Makes some log entries take long to apply, so that nodes send their signs of life in the middle of a step."""

import random
from collections import Counter

from tests.simulator.machines import Crash, Machine

LONG_EVERY = 25
"""An entry is long on all nodes if its index is a multiple of this."""
CRASH_CHANCE = 0.1


class LongEntries:
    """Keeps nodes busy for up to two election timeouts. Some leaders crash before they have applied the entry."""

    def __init__(self, rng: random.Random, until: float) -> None:
        self._rng = rng
        self._until = until
        self.counts: Counter[str] = Counter()

    def before_apply(self, machine: Machine, index: int) -> None:
        node = machine.node
        assert node is not None
        node.keep_alive()  # short work may call it, too
        if index % LONG_EVERY or machine.cluster.loop.now >= self._until:
            return
        self.counts["long entry"] += 1
        options = machine.cluster.options
        end = machine.lag + self._rng.uniform(0, 2 * options.election_timeout)
        while machine.lag < end:
            machine.lag += options.heartbeat / 2
            node.keep_alive()
        if node.engine.state.is_leader and self._rng.random() < CRASH_CHANCE:
            self.counts["crash in a long entry"] += 1
            raise Crash
