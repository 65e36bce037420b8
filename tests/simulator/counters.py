"""Bounded increments under faults: on every node, buyers take the units of a stock or of a quota, one counter after the
other.

No state of any node may have a counter beyond its bound, a buyer is refused only at the bound, and each confirmed call
counts once. Half of the calls are transactions that also store a receipt, which shows whether they were applied.
"""

import argparse
import random
import time
from collections import Counter
from dataclasses import dataclass
from functools import partial

from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import decode, encode, encode_key
from replidict.local_copy.proposals import Write
from replidict.options import Options
from replidict.testing.simulator.loop import Violation
from tests.simulator.all_faults import AllFaults
from tests.simulator.checks.healing import compare, heal, members
from tests.simulator.clients import History
from tests.simulator.operators import Operator
from tests.simulator.run_under_faults import new_cluster

UNITS = 10
"""A stock goes from this down to 0, and a quota from 0 up to this."""

PAUSE = 0.15
"""Mean number of seconds between two calls of a buyer."""


@dataclass
class Purchase:
    """A call that takes one unit. `write` has its outcome."""

    key: str
    receipt: str | None
    write: Write | None = None

    @property
    def is_confirmed(self):
        return self.write.answered and self.write.error is None and isinstance(self.write.result, int | bytes)

    @property
    def is_in_doubt(self):
        return self.write.sent and not (self.write.answered and self.write.error is None)


def taken(key, value):
    """Return how many units a counter with this value has given out."""
    return UNITS - value if key.startswith("stock") else value


def within_bounds(state):
    """Check that no counter has passed its bound."""
    for key, item in state.items.items():
        if key.startswith(("stock", "quota")) and not 0 <= decode(item.value) <= UNITS:
            return f"{key} is {decode(item.value)}"
    return None


class Buyer:
    """Makes purchases on one machine. It doesn't wait for their answers, so several are in flight."""

    def __init__(self, machine, kind, purchases, rng):
        self._machine = machine
        self._kind = kind
        self._purchases = purchases
        self._rng = rng
        self._counter_number = 0
        self.stopped = False
        self._later()

    def _later(self):
        self._machine.cluster.loop.after(self._rng.expovariate(1 / PAUSE), self._buy)

    def _buy(self):
        if self.stopped:
            return
        self._later()
        if self._machine.node is None or self._machine.paused:
            return
        key = f"{self._kind} {self._counter_number}"
        purchase = Purchase(key, self._rng.choice([None, f"receipt {len(self._purchases)}"]))
        if self._kind == "stock":
            operation = cmd.ConditionalIncrement(encode_key(key), encode(-1), encode(UNITS), minimum=encode(0))
        else:
            operation = cmd.ConditionalIncrement(
                encode_key(key), encode(1), encode(0), maximum=encode(UNITS), kind="int"
            )
        if purchase.receipt is not None:
            operation = cmd.Transact([], [cmd.Put(encode_key(purchase.receipt), encode(None)), operation])
        purchase.write = Write(operation, 100, partial(self._answered, purchase, self._counter_number))
        self._purchases.append(purchase)
        self._machine.cluster.trace.note(self._machine.name, "call", operation)
        self._machine.node.proposals.submit(purchase.write)

    def _answered(self, purchase, counter_number):
        result = purchase.write.result
        if purchase.write.error is None and not purchase.is_confirmed:
            if result[:1] != [cmd.OUT_OF_RANGE] or taken(purchase.key, decode(result[2])) != UNITS:
                raise Violation("results", f"{purchase.write.operation} gave {result!r}")
            self._counter_number = max(self._counter_number, counter_number + 1)


def check_counts(purchases, items):
    """Compare the final counters with what the buyers were told."""
    for key in {each.key for each in purchases}:
        own = [each for each in purchases if each.key == key]
        for each in own:
            if each.receipt is not None and not each.is_in_doubt and each.is_confirmed != (each.receipt in items):
                raise Violation("counters", f"{each.receipt} was told {each.write.result!r}")
        singles = [each for each in own if each.receipt is None]
        sums = [each.write.result for each in singles if each.is_confirmed]
        least = len(sums) + sum(each.receipt in items for each in own)
        most = least + sum(each.is_in_doubt for each in singles)
        count = taken(key, decode(items[key].value)) if key in items else 0
        if not least <= count <= most or len(set(sums)) != len(sums):
            raise Violation("counters", f"{key} has given out {count} units, for {least} to {most} calls: {sums}")


def simulate(seed, seconds=20.0):
    """Run one seed under faults, and return how many calls had each outcome. Raises `Violation`."""
    options = Options(log_retain=random.Random(seed).choice([3, 500]))
    with new_cluster(seed, 3, options) as cluster:
        purchases = []
        buyers = [
            Buyer(machine, kind, purchases, random.Random(f"{seed} {machine.name} {kind}"))
            for machine in cluster.machines.values()
            for kind in ("stock", "quota")
        ]
        cluster.checker.states.rules.append(within_bounds)
        nemesis = AllFaults(cluster, random.Random(f"seed {seed} faults"), drift=0.08)
        cluster.start()
        nemesis.start()
        nemesis.revive()
        cluster.loop.run_until(seconds)
        for buyer in buyers:
            buyer.stopped = True
        nemesis.stop()
        heal(cluster, History(), Operator(cluster, random.Random(f"seed {seed} operator")))
        state = members(cluster)[0].node.machine
        compare(cluster)  # this closes the nodes
        check_counts(purchases, state.items)
    return Counter(
        confirmed=sum(each.is_confirmed for each in purchases),
        refused=sum(isinstance(each.write.result, list) for each in purchases),
        unknown=sum(each.is_in_doubt for each in purchases),
    )


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.simulator.counters", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    counts = Counter()
    for seed in range(options.start, options.start + options.seeds):
        try:
            counts += simulate(seed)
        except Violation as violation:
            violation.add_note(f"again: {parser.prog} --start {seed} --seeds 1")
            raise
    print(f"{options.seeds:,} seeds: " + ", ".join(f"{count:,} {what}" for what, count in counts.most_common()))
    print(f"{time.process_time() / options.seeds:.3f} s of CPU a seed")


if __name__ == "__main__":
    main()
