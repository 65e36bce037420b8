"""A node keeps showing that it is alive, however many jobs it has to skip."""

from contextvars import copy_context

from replidict.fsm.clock import ClusterClock
from replidict.fsm.queues import QueueTable
from replidict.runtime.long_work import BATCH_SIZE, on_long_work


def test_skipping_deleted_jobs_is_not_silent():
    """If the oldest jobs were deleted, the search for the next one calls `keep_alive` once for each batch of them."""
    queues = QueueTable(ClusterClock(), set(), set())
    queues.begin("jobs/", True, [(position + 1, position) for position in range(5 * BATCH_SIZE)])
    queues.orphan(range(2 * BATCH_SIZE))
    calls = []
    context = copy_context()
    context.run(on_long_work.set, lambda: calls.append(1))
    assert context.run(queues._pop_free_job, "jobs/") == 2 * BATCH_SIZE
    assert len(calls) == 2
