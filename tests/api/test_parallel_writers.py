"""With three nodes and eight writers, the natural ways to count, to transfer and to limit seats are exact, or raise an
error after which a retry is safe."""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
from unittest.mock import patch

import pytest

from replidict import NotCommitted
from replidict.local_copy.waiting import Waiter
from replidict.testing import Cluster
from tests.support.clusters import emptied

pytestmark = pytest.mark.slow

WRITERS = 8
ROUNDS = 10


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, timeout=60) as nodes:
        yield nodes


def run_writers(cluster, write, initial):
    """Have each writer call `write(d, name)` a few times, and retry after `NotCommitted`. Returns the final state."""
    emptied(cluster[0]).update(initial)
    start = Barrier(WRITERS)

    def writer(number):
        d = cluster[number % 3]
        d.barrier()
        start.wait(60)
        done = 0
        while done < ROUNDS:
            try:
                write(d, f"{number}-{done}")
            except NotCommitted:
                continue
            done += 1

    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(writer, range(WRITERS)))
    return cluster[0].snapshot(linearizable=True)


def as_function(body):
    return lambda d, name: d.transact(body, d, name)


def as_block(body):
    def write(d, name):
        with d.transaction() as t:
            body(t, d, name)

    return write


def under_lock(body):
    def write(d, name):
        with d.lock("writers"):
            body(d, d, name)

    return write


FORMS = [as_function, as_block, under_lock]


def add(t, d, name):
    t["n"] += 1


def add_to_read_of_dict(t, d, name):
    t["n"] = d["n"] + 1


COUNTERS = {
    "+=": lambda d, name: add(d, d, name),
    "increment": lambda d, name: d.increment("n"),
    **{f"{body.__name__} {form.__name__}": form(body) for form in FORMS for body in (add, add_to_read_of_dict)},
}


@pytest.mark.parametrize("form", COUNTERS)
def test_a_counter_is_exact(cluster, form):
    """Every addition that has returned is counted once."""
    assert run_writers(cluster, COUNTERS[form], {"n": 0}) == {"n": WRITERS * ROUNDS}


def transfer(t, d, name):
    if t["alice"] >= 10:
        t["alice"] -= 10
        t["bob"] += 10


def transfer_after_read_of_dict(t, d, name):
    if d["alice"] >= 10:
        t.increment("alice", -10)
        t.increment("bob", 10)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("body", [transfer, transfer_after_read_of_dict])
def test_a_transfer_is_exact(cluster, form, body):
    """No money appears or vanishes, and no account is overdrawn."""
    assert run_writers(cluster, form(body), {"alice": 505, "bob": 0}) == {"alice": 5, "bob": 500}


def take_seat(t, d, name):
    seats = t.sub("seats/")
    if len(seats) < 5:
        seats[name] = True


def take_seat_after_count_of_dict(t, d, name):
    if len(d.sub("seats/")) < 5:
        t[f"seats/{name}"] = True


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("body", [take_seat, take_seat_after_count_of_dict])
def test_a_seat_limit_is_exact(cluster, form, body):
    """A plan with five seats gets five users."""
    assert len(run_writers(cluster, form(body), {})) == 5


def test_keep_ttl_never_has_to_try_again(cluster):
    """`set(keep_ttl=True)` is one command that doesn't depend on the present value, so no writer can starve."""
    results = []
    write_of = Waiter.write

    def noting_write(*arguments):
        results.append((yield from write_of(*arguments)))
        return results[-1]

    with patch.object(Waiter, "write", noting_write):
        run_writers(cluster, lambda d, name: d.set("k", name, keep_ttl=True), {"k": 0})
    assert not [result for result in results if isinstance(result, list)]  # that is a failed check
    assert len(results) >= WRITERS * ROUNDS
