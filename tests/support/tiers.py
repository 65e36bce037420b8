"""The pytest plugin that sorts the tests into the quick, the slow and the exhaustive tier: see CONTRIBUTING.md."""

import re
from collections import Counter
from pathlib import Path

import pytest

from tests.support.clusters import KINDS

TESTS = Path(__file__).parents[1]

NEVER_QUICK = {TESTS / name for name in ("chaos", "compat", "contrib", "docs", "http/test_page_browser.py")}
"""These need more packages, other programs or the Git history, so a quick run doesn't even import them."""

SLOW_MODULE = re.compile(rb"^pytestmark = .*\bmark\.(slow|exhaustive)\b", re.MULTILINE)
"""Nor does it import a module with this line, which saves several seconds in a fresh clone."""

QUICK_TIER = "not slow and not exhaustive"

EFFORT = 1
"""The value of `--effort`, which is set before any test module is imported."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--effort", type=int, default=1, help="multiply the seeds, repetitions and faults of random tests")


@pytest.hookimpl(trylast=True)  # after the cache is set up
def pytest_configure(config: pytest.Config) -> None:
    """Select the quick tier, unless the user has chosen tests by their path, their marks or their last failure."""
    global EFFORT
    EFFORT = config.option.effort
    if EFFORT < 1:
        raise pytest.UsageError("--effort must be at least 1")
    has_path = config.option.file_or_dir or TESTS in config.invocation_params.dir.parents
    repeats_failures = config.getoption("lf", False) and config.cache.get("cache/lastfailed", {})
    if not (has_path or config.option.markexpr or repeats_failures):
        config.option.markexpr = QUICK_TIER


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.option.markexpr == QUICK_TIER:
        terminalreporter.write_line("Only quick tests were selected. For others, name a path, or run `make test-slow`.")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.option.markexpr == QUICK_TIER and has_no_quick_test(collection_path):
        return True
    return None


def has_no_quick_test(path: Path) -> bool:
    return path in NEVER_QUICK or (path.match("test_*.py") and SLOW_MODULE.search(path.read_bytes()) is not None)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Complete the marks before `-m` selects by them."""
    items[:] = filter(has_the_copy_it_needs, items)
    slow_files = {path for path in {item.path for item in items} if NEVER_QUICK & {path, *path.parents}}
    cases = Counter[str]()
    for item in items:
        test = item.nodeid.partition("[")[0]
        cases[test] += 1
        if item.path in slow_files:
            item.add_marker("slow")
        if cases[test] > 1 and item.get_closest_marker("further_cases_exhaustive"):
            item.add_marker("exhaustive")


def has_the_copy_it_needs(item: pytest.Item) -> bool:
    """Whether a test is for the kind of dict that it has been given, according to its mark `needs_copy`."""
    mark = item.get_closest_marker("needs_copy")
    callspec = getattr(item, "callspec", None)
    if mark is None or callspec is None:
        return True
    assert mark.args, "say why"
    lacking = ("-none",) if mark.kwargs.get("part_will_do") else ("-none", "-part")
    return not any(type(each) is str and each in KINDS and each.endswith(lacking) for each in callspec.params.values())
