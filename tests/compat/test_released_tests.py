"""`tools.released_tests` excuses only the failures that have been explained."""

import pytest

from tools import released_tests


@pytest.mark.parametrize(
    ("pattern", "excused"),
    [("*::test_a", [""]), ("*::test_a[x-1]", ["[x-1]"]), ("*::test_a[*]", ["[x-1]", "[x-2]"])],
)
def test_an_explanation_covers_only_the_cases_that_it_names(pattern, excused, tmp_path, monkeypatch):
    """So one case that is known to fail doesn't hide a break in another one."""
    explained = tmp_path / "explained.toml"
    explained.write_text(f'[[failure]]\nreleases = ["1.0.0"]\ntests = ["{pattern}"]')
    monkeypatch.setattr(released_tests, "EXPLAINED", explained)
    for case in ("", "[x-1]", "[x-2]"):
        assert released_tests.is_explained(f"tests/test_x.py::test_a{case}", "1.0.0") == (case in excused)


def test_an_adaptation_must_apply_to_each_of_its_files(tmp_path, monkeypatch):
    """An adaptation changes only its own release's tests. If it finds nothing to replace, the tool stops."""
    explained = tmp_path / "explained.toml"
    explained.write_text('[[adaptation]]\nreleases = ["1.0.0"]\nfiles = ["test_x.py"]\nold = "old"\nnew = "new"')
    monkeypatch.setattr(released_tests, "EXPLAINED", explained)
    test = tmp_path / "test_x.py"
    test.write_text("old()")
    released_tests.adapt("1.1.0", tmp_path)
    assert test.read_text() == "old()"
    released_tests.adapt("1.0.0", tmp_path)
    assert test.read_text() == "new()"
    with pytest.raises(SystemExit, match=r"test_x\.py has no 'old'"):
        released_tests.adapt("1.0.0", tmp_path)
