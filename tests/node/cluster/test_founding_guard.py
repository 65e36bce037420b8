"""When a waiting node looks at its archive."""

from unittest.mock import Mock

from replidict.node.cluster import founding_guard
from tests.support.clusters import wait_until


def test_a_report_does_not_list_an_empty_archive_again(monkeypatch):
    """That would use up the fresh result that the proposal needs, and go on for as long as a peer is missing."""
    monkeypatch.setattr(founding_guard, "parts_of", lambda archive: [])
    monkeypatch.setattr(founding_guard, "FRESH_FOR", 0.0)
    guard = founding_guard.FoundingGuard(Mock(), "")
    wait_until(guard.was_empty, "the archive was listed")
    monkeypatch.setattr(guard, "waiting_for", Mock(side_effect=AssertionError("it has looked again")))
    assert guard.was_empty()
