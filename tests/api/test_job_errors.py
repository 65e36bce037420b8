"""What becomes of a job whose attempt ends with an error: its backoff, and the error that it shows."""

from __future__ import annotations

import sys
from datetime import timedelta

import pytest

from tests.support.aio import in_a_loop
from tests.support.clusters import wait_until


@pytest.fixture
def d(dict_of_module, request):
    """An empty part of a dict for each test."""
    return dict_of_module.sub(f"{request.node.name}/")


def test_backoff_says_when_a_job_is_retried(d):
    """The default would delay the third attempt by a second, and the fourth by two."""
    asked = []
    jobs = d.queue("q/", backoff=lambda attempts: asked.append(attempts) or timedelta(hours=attempts // 4))
    jobs.put("x")
    for _ in range(4):
        with pytest.raises(KeyError), jobs.get(block=False):
            raise KeyError
    assert asked == [1, 2, 3, 4] and jobs.counts().delayed == 1


@in_a_loop
async def test_backoff_applies_to_coroutines_but_not_after_the_last_attempt(d):
    """A list of delays needs no entry for the last attempt."""
    asked = []
    for attempts in (2, 1):
        jobs = d.aio.queue("q/", max_attempts=attempts, backoff=lambda attempts: asked.append(attempts) or 3600)
        await jobs.put("x")
        with pytest.raises(KeyError):
            async with jobs.get():
                raise KeyError
    assert asked == [1] and [job.state for job in d.queue("q/").scan()] == ["delayed", "failed"]


def test_a_broken_backoff_is_logged_and_the_default_is_used(d, caplog):
    """The block's own error is raised and stored, and the job can be taken again."""
    results = [-1, float("nan"), float("inf"), 2**5000, None, "1", timedelta.max]
    for number, backoff in enumerate([lambda _: 2.0**5000, *(lambda _, each=each: each for each in results)]):
        jobs = d.queue(f"{number}/", backoff=backoff)
        jobs.put("x")
        with pytest.raises(KeyError), jobs.get():
            raise KeyError("k")
        assert [(job.state, job.error) for job in jobs.scan()] == [("waiting", "KeyError: 'k'")]
    wait_until(lambda: caplog.text.count("backoff= has failed for job 1 ") == 8, "each is logged")


def test_an_interrupted_backoff_strands_no_job(d):
    """The program still refers to the `Job`."""
    jobs = d.queue("q/", backoff=sys.exit)
    jobs.put("x")
    with pytest.raises(SystemExit), jobs.get() as job:
        raise KeyError
    assert d.queue("q/").get(timeout=60).number == job.number


def test_backoff_must_be_a_plain_function(d):
    """A number or a coroutine function is refused at once, not at the first error."""

    async def later(attempts):
        return 1

    for wrong in (5, later):
        with pytest.raises(TypeError, match="must be a plain function"):
            d.queue("q/", backoff=wrong)
