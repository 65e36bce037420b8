"""Starts three machines with `discover=` in every order of six states, and counts the clusters that accept writes.

An order has a letter for each machine:

- H: a member that has kept running. Two of them have a leader, and one alone has just lost it.
- S: a survivor that starts with its old disk.
- D: down.
- E: starts with an empty directory.
- R: starts after `restore`.
- C: starts after `recover`.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import product

import pytest

from replidict import RemovedError, ReplidictError
from tests.support.clusters import leader_of, wait_until
from tests.support.restores import ALL, Machines

STATES = "HSDERC"


class Order:
    """One order, played with real nodes."""

    def __init__(self, machines, letters):
        self.machines = machines
        self.letters = letters
        self.refused = set()
        self.new_clusters = set()
        """The ids of the restored clusters that have acknowledged a write."""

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
            d = self.machines.start(number)
        except RemovedError:
            self.refused.add(number)
            return
        assert term is None or term != self.old_term(), "it has opened beside a majority with a leader"
        d["new"] = True
        self.new_clusters.add(d.status().cluster_id)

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
        """Returns whether the old cluster accepts writes beside a new one."""
        assert len(self.new_clusters) <= 1
        old = self.running("HS")
        if not self.new_clusters:
            if len(old) > 1 or self.refused or self.letters == "EEE":
                assert self.machines.nodes, "every node has given up"
                self.running("HSE")[0]["old"] = "still writable"
                self.machines.assert_one_cluster("old")
            return False
        if not old:
            self.machines.assert_one_cluster("old", "new")
        if len(old) < 2:
            return False
        wait_until(lambda: self.old_term() or any(d.status().role == "removed" for d in old), "they lead or stop")
        with suppress(ReplidictError):
            old[0].set("late", True, timeout=5)
            return True
        return False


def play(root, letters, together):
    """Play and check an order. Returns whether it ends with two writable clusters."""
    with closing(Machines(root / letters)) as machines:
        order = Order(machines, letters)
        order.prepare()
        order.play(together)
        return order.check()


@pytest.mark.slow
@pytest.mark.parametrize(("letters", "together"), [("SSC", False), ("HCE", False), ("RRR", True), ("ERC", True)])
def test_some_orders(tmp_path, letters, together):
    """A restored node yields to a majority or to another restored node, but not to a single survivor. Exactly one
    cluster accepts writes."""
    assert not play(tmp_path, letters, together)


@pytest.mark.exhaustive
@pytest.mark.parametrize("together", [False, True], ids=["in turn", "together"])
@pytest.mark.parametrize("first", STATES)
def test_every_order(tmp_path, first, together):
    """Two clusters accept writes only if the old majority had no leader when the restored node started. Every order
    with a restored node ends with a writable cluster."""
    orders = list(map("".join, product(first, STATES, STATES)))
    if together:  # then orders with the same letters don't differ
        orders = [letters for letters in orders if list(letters) == sorted(letters, key=STATES.index)]
    with ThreadPoolExecutor(4) as pool:  # the nodes mostly wait
        plays = {letters: pool.submit(play, tmp_path, letters, together) for letters in orders}
    assert {letters: each.exception() for letters, each in plays.items() if each.exception()} == {}
    print("The old majority came too late in:", *(letters for letters, each in plays.items() if each.result()))
