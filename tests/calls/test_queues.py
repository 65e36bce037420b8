"""A new queue adopts the keys that are named like its entries."""

from replidict import ReplicatedDict
from replidict.fsm.queues import key_of


def test_imported_entries_become_jobs_even_if_finding_them_takes_a_scan(tmp_path):
    """A search that gives up doesn't show that the prefix is empty."""
    with ReplicatedDict(tmp_path) as d:
        d.update({key_of("jobs/", number): "imported" for number in range(7, 50)})
        assert d.queue("jobs/").put("new") == 50
