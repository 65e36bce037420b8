"""Starts three machines with `discover=` in every order of six states, and checks which cluster accepts writes.

An order has a letter for each machine:

- H: a member that has kept running. Two of them have a leader, and one alone has just lost it.
- S: a survivor that starts with its old disk.
- D: down.
- E: starts with an empty directory.
- R: starts after `restore`.
- C: starts after `recover`.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import product

import pytest

from replidict import NotCommitted, RemovedError
from replidict.testing.cluster import free_addresses
from tests.support.clusters import leader_of
from tests.support.restores import ALL, Machines

STATES = "HSDERC"


class Order:
    """One order, played with real nodes."""

    def __init__(self, machines, letters):
        self.machines = machines
        self.letters = letters
        self.refused = set()

    def numbers(self, states):
        return [number for number in ALL if self.letters[number] in states]

    def running(self, states):
        return [self.machines.nodes[number] for number in self.numbers(states) if number in self.machines.nodes]

    def prepare(self):
        machines = self.machines
        machines.create_cluster()
        machines.stop(*self.numbers("SDERC"))
        for state, change_disk in {"E": machines.wipe, "R": machines.restore, "C": machines.recover}.items():
            for number in self.numbers(state):
                change_disk(number)
        self.await_old_leader()

    def await_old_leader(self):
        """A recovered node may keep an old majority from electing a leader, but nothing else does."""
        if len(self.running("HS")) > 1 and not self.running("C"):
            leader_of(self.running("HS"))

    def old_term(self):
        """Return the term in which a majority of the old cluster has a leader, or None."""
        statuses = [d.status() for d in self.running("HS")]
        terms = [status.term for status in statuses if status.leader]
        return max(terms) if len(terms) > 1 else None

    def start(self, number):
        if self.letters[number] not in "RC":
            self.machines.start(number)
            return
        term = self.old_term()
        try:
            self.machines.start(number)
        except RemovedError:
            self.refused.add(number)
            return
        assert term is None or term != self.old_term(), "it has opened beside a majority with a leader"

    def play(self, together):
        """Start the machines, and then the refused ones again, as a supervisor would."""
        turns = self.numbers("SERC")
        if together:
            with ThreadPoolExecutor(3) as pool:
                list(pool.map(self.start, turns))
        else:
            for number in turns:
                self.start(number)
                self.await_old_leader()
        self.await_old_leader()
        for number in sorted(self.refused):
            self.start(number)

    def check(self):
        """Check that the old cluster goes on if no restored node has opened. Otherwise check that this node writes
        only with an empty one, and that all machines join it once the others are emptied."""
        machines = self.machines
        opened = [number for number in self.numbers("RC") if number in machines.nodes]
        if not opened:
            if len(self.running("HS")) > 1 or self.refused or self.letters == "EEE":
                assert machines.nodes, "every node has given up"
                self.running("HSE")[0]["old"] = "still writable"
                machines.assert_one_cluster("old")
            return
        [restored] = opened
        if "E" not in self.letters:
            with pytest.raises(NotCommitted, match="restored or recovered"):
                machines.nodes[restored].set("early", True, timeout=0.5)
        to_empty = [number for number in ALL if number != restored and self.letters[number] != "E"]
        machines.stop(*(number for number in to_empty if number in machines.nodes))
        for number in to_empty:
            machines.wipe(number)
            machines.start(number)
        machines.nodes[restored]["new"] = True
        machines.assert_one_cluster("old", "new")


def play(root, letters, together):
    """Play and check an order."""
    with closing(Machines(root / letters, free_addresses(3))) as machines:
        order = Order(machines, letters)
        order.prepare()
        order.play(together)
        order.check()


@pytest.mark.slow
@pytest.mark.parametrize(("letters", "together"), [("SSC", False), ("HCE", False), ("RRR", True), ("ERC", True)])
def test_some_orders(tmp_path, letters, together):
    """A restored node yields to a majority or to another restored node, but not to a single survivor. Exactly one
    cluster accepts writes."""
    play(tmp_path, letters, together)


@pytest.mark.exhaustive
@pytest.mark.parametrize("together", [False, True], ids=["in turn", "together"])
@pytest.mark.parametrize("first", STATES)
def test_every_order(tmp_path, first, together):
    """In no order do two clusters accept writes. Every order with a restored node can end with a writable cluster."""
    orders = list(map("".join, product(first, STATES, STATES)))
    if together:  # then orders with the same letters don't differ
        orders = [letters for letters in orders if list(letters) == sorted(letters, key=STATES.index)]
    with ThreadPoolExecutor(4) as pool:  # the nodes mostly wait
        plays = {letters: pool.submit(play, tmp_path, letters, together) for letters in orders}
    assert {letters: each.exception() for letters, each in plays.items() if each.exception()} == {}
