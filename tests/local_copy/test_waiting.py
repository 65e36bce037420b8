"""The generators with which threads and coroutines wait for a node."""

import pytest

from replidict import NotCommitted, ReadTimeout, ReplicatedDict
from replidict.local_copy.calls import NOTHING
from replidict.local_copy.waiting import ThreadWaiter
from tests.support.clusters import free_addresses
from tests.support.internals import copy_of


@pytest.mark.parametrize(
    ("wait", "error"),
    [(lambda waiter: waiter.write(NOTHING, 60), NotCommitted), (lambda waiter: waiter.read_barrier(60), ReadTimeout)],
    ids=["write", "read"],
)
def test_a_leftover_wake_up_is_not_taken_for_an_answer(tmp_path, wait, error):
    """A call that is woken without an answer waits for the rest of its timeout (rule 2)."""
    address, nobody = free_addresses(2)
    with ReplicatedDict(tmp_path / "d", address=address, peers=[nobody]) as d:
        steps = wait(ThreadWaiter(copy_of(d)))
        assert next(steps) == 60  # the generator yields how long to wait
        assert 0 < steps.send(True) <= 60  # True: it was woken
        with pytest.raises(error):
            steps.send(False)  # False: the wait has timed out
