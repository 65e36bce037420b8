"""The chaos test of jobs: its checker finds errors, and a short run on real processes finds none."""

from pathlib import Path

import pytest

from tests.chaos import jobs
from tests.support.orders import check_orders

pytestmark = pytest.mark.slow


def test_wrong_jobs_and_entries_are_found() -> None:
    """The checker finds a job that is lost, done twice, or done but still queued, and wrong entries of the stream."""
    # The arguments are the jobs that were acknowledged, done, and still queued. The result is a list of errors.
    assert jobs.check_done({"a", "b"}, ["a"], ["b"]) == []
    for done, left in ((["a", "a", "b"], []), (["a"], []), (["a", "b"], ["b"])):
        assert jobs.check_done({"a", "b"}, done, left)

    # The arguments are the acknowledged entries and the stream's content, by number.
    assert jobs.check_stream({1: "a"}, {1: "a", 2: "b"}) == []
    assert jobs.check_stream({1: "a"}, {2: "a"}) and jobs.check_stream({1: "a"}, {1: "b"})


def test_wrong_orders_are_found() -> None:
    """The checker finds an order that is lost, not done or done twice, a job without an order, and wrong attempts."""
    order = {"orders/a": 1}
    done = {"done/a/1": "a"}

    # A job that is left in the queue: its number, order, state and attempts.
    failed = (1, "a", "failed", 3)

    # The arguments are the dict's content, the jobs that are left, the acknowledged orders, and the started attempts.
    assert check_orders(order | done, [], {"a"}, [("a", 1)]) == check_orders(order, [failed], {"a"}, []) == []
    for content, left in (({}, []), (order, []), (order | done, [failed]), (order, [(1, "a", "failed", 2)])):
        assert check_orders(content, left, {"a"}, [])
    for started in ([("b", 1)], [("a", 4)], [("a", 1), ("a", 1)]):
        assert check_orders(order | done, [], {"a"}, started)


@pytest.mark.exhaustive
def test_jobs_are_done_once_while_nodes_die(tmp_path: Path) -> None:
    """Every job is done exactly once, although nodes are killed. A job that kills its workers fails."""
    found = jobs.run(tmp_path, seconds=0, seed=1, plan=["kill one", "kill the leader"])
    assert found["violations"] == [] and found["jobs"] > 0 and found["entries"] > 0
    assert found["orders"] > 0 and found["failed"] > 0
