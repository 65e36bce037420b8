"""A new queue adopts the keys that are named like its entries, and a `Prefetcher` neither loses nor repeats a job."""

from contextlib import closing

import pytest

from replidict import NotCommitted, ReadTimeout, ReplicatedDict
from replidict.api.for_adapters.messaging import prefetcher_of
from replidict.fsm.queues import key_of
from tests.support.clusters import standing_still, wait_until
from tests.support.internals import copy_of


def test_imported_entries_become_jobs_even_if_finding_them_takes_a_scan(tmp_path):
    """A search that gives up doesn't show that the prefix is empty."""
    with ReplicatedDict(tmp_path) as d:
        d.update({key_of("jobs/", number): "imported" for number in range(7, 50)})
        assert d.queue("jobs/").put("new") == 50


@pytest.fixture
def prefetcher(d):
    """A prefetcher with room for one job. The queue "jobs/" has one job."""
    d.queue("jobs/").put("job")
    with closing(prefetcher_of(d, 600, lambda taken: 1 - taken, lambda: None, lambda value: 0)) as prefetcher:
        yield prefetcher


def prefetch(prefetcher):
    prefetcher.subscribe("jobs/")
    wait_until(prefetcher.step, "a job or an error has arrived")


def test_take_now_returns_a_job_that_was_prefetched(d, prefetcher):
    """The cluster has no other job, but the queue must not seem empty."""
    prefetch(prefetcher)
    job = prefetcher.take_now("jobs/")
    assert job.value() == "job" and prefetcher.take() is None
    prefetcher.finish(job)
    wait_until(lambda: len(d.queue("jobs/")) == 0, "the job is removed")


def test_closing_a_prefetcher_gives_back_what_it_has_not_handed_out(d, prefetcher):
    """Another worker gets the job at once, and as its first attempt."""
    prefetch(prefetcher)
    prefetcher.close()
    with d.queue("jobs/").get(block=False) as job:
        assert (job.value, job.attempts) == ("job", 1)


def test_a_prefetched_job_is_not_handed_out_after_its_lease_has_ended(d, prefetcher):
    """Another worker may be running it by then."""
    prefetch(prefetcher)
    leases = copy_of(d).leases
    ended = set(leases.held)
    leases.end(list(ended))
    wait_until(lambda: not ended & set(leases.held), "the lease has ended")
    with d.queue("jobs/").get(timeout=60):
        assert prefetcher.take() is None


def test_a_take_now_that_times_out_leaves_the_job_to_others(d, prefetcher):
    """Its request may still be granted. The job is then given back, instead of being held for nobody."""
    prefetcher._timeout = 0.01
    with standing_still(d), pytest.raises(ReadTimeout):
        prefetcher.take_now("jobs/")
    prefetcher._timeout = 60
    with d.queue("jobs/").get(timeout=60) as job:
        assert (job.value, job.attempts) == ("job", 1)


def test_a_take_now_that_is_refused_raises_the_error(d, prefetcher, monkeypatch):
    """A refusal is not mistaken for an empty queue."""

    def refuse(write, **how):
        write.error = NotCommitted("refused")
        write.done()

    d.queue("jobs/").put("second")
    assert prefetcher.take_now("jobs/").value() == "job"  # so the lease exists, and only the request is refused
    with monkeypatch.context() as patch, pytest.raises(NotCommitted, match="refused"):
        patch.setattr(copy_of(d).proposals, "submit", refuse)
        prefetcher.take_now("jobs/")
    assert prefetcher.take_now("jobs/").value() == "second"
