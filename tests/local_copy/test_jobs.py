"""A request for a job passes on all that the worker has asked for."""

from unittest.mock import Mock

import pytest

from replidict.fsm import commands as cmd
from replidict.local_copy.jobs import FAILED, FINISHED, GIVEN_BACK, Ending, JobSpec


@pytest.mark.parametrize("limits", [(3, 0), (0, 500)])
def test_each_limit_is_sent_however_the_job_is_taken(limits):
    """That includes a job that was reserved, and a worker that has passed a job on."""
    spec = JobSpec("q/", 1.0, *limits)
    locks = Mock(workers={})
    leases = Mock()
    assert spec.operation(7, 1, True, locks)[0] == cmd.TakeLimitedJob("q/", 7, 1, True, *limits)
    request = spec.new_request(7, Mock())
    for _ in range(2):
        request.learn(Mock(reserved=True, taken_away=None), leases)
    leases.submit_until_applied.assert_called_once_with(cmd.StartJob(7, *limits))
    request.pass_on(locks)
    assert spec.operation(8, 1, True, locks)[0] == cmd.TakeJobAs("q/", 8, 1, True, *limits, 7)


def test_an_attempt_ends_as_the_worker_says():
    """The delay, the error, and whether the attempt counts or fails the job, are all sent."""
    ending = JobSpec("q/", 1.0).new_request(7, Mock()).ending
    assert ending(Ending(rest_ms=5)) == cmd.GiveBackJob(7, 5)
    assert ending(Ending(rest_ms=5, counts=False)) == cmd.EndAttempt(7, 5, count=False)
    assert ending(Ending(FAILED, "why")) == cmd.EndAttempt(7, None, "why", fail=True)


@pytest.mark.parametrize("endings", [(GIVEN_BACK, FINISHED), (FINISHED, GIVEN_BACK)])
def test_a_job_that_may_have_been_given_back_does_not_count_as_done(endings):
    """The order of the two writes with unknown outcomes doesn't matter."""
    request = JobSpec("q/", 1.0).new_request(7, Mock())
    for ending in endings:
        request.note_sent(ending)
    assert request.sent is GIVEN_BACK
