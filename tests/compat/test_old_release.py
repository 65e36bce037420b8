"""Without the Git history, the tests against earlier releases say so."""

import pytest

from tests.compat import old_release


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail.Exception), ("", pytest.skip.Exception)])
def test_a_missing_release_fails_in_ci_and_is_skipped_elsewhere(monkeypatch, ci, outcome):
    """If an earlier release is not in the Git history, its tests fail in CI, where a shallow clone is a mistake.
    Elsewhere they are skipped, since a downloaded ZIP has no history."""
    monkeypatch.setenv("CI", ci)
    monkeypatch.setitem(old_release.COMMITS, "0.0.1", "1" * 40)
    with pytest.raises(BaseException, match=r"release 0\.0\.1 is not in the Git history") as caught:
        old_release.sources("0.0.1")
    assert caught.type is outcome
