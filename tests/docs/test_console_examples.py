"""The console examples in the documentation: each command is run, and must print what the page shows."""

import re
from pathlib import Path

import pytest

from replidict.cli.main import main
from replidict.http.app import ROUTES
from replidict.http.connection import HEAD_SECONDS, TAKING_SECONDS
from replidict.http.limits import SECONDS
from replidict.http.problems import PROBLEMS
from replidict.http.requests import LIMIT, MAX_LIMIT, MAX_TIMEOUT, TIMEOUT
from replidict.http.server import KEEP_ALIVE_SECONDS
from tests.docs.console import check, form, steps_of
from tests.support.serving import ROOT

pytestmark = pytest.mark.slow

PAGES = [
    pytest.param("docs/reference/command.md", marks=pytest.mark.exhaustive),
    "docs/reference/http.md",
    "docs/operations/growing.md",
]


@pytest.mark.parametrize("name", PAGES)
def test_a_page_runs_as_it_stands(name: str, tmp_path: Path) -> None:
    """When a page's commands are run in order, in one shell and with real nodes, each prints what the page shows."""
    check(ROOT / name, tmp_path)


def test_every_command_is_documented() -> None:
    """docs/reference/command.md has an example for every subcommand, and explains every exit status."""
    page = (ROOT / "docs/reference/command.md").read_text()
    commands = " ".join(step.command for step in steps_of(page))
    assert [name for name in main.commands if not re.search(rf"replidict {name}\b", commands)] == []
    assert re.findall(r"^\| (\d) \|", page, re.MULTILINE) == [str(status) for status in range(9)]


def test_all_of_http_is_documented() -> None:
    """docs/reference/http.md describes every path and parameter, and every type of error with its status."""
    page = (ROOT / "docs/reference/http.md").read_text()
    for name, (status, _) in PROBLEMS.items():
        assert re.search(rf"^\| {status} \|.* `{name}`", page, re.MULTILINE), name
    assert {f"`{route}`" for route in ROUTES} - set(re.findall(r"`/\w*`", page)) == set()
    for parameter in ("consistency", "max_staleness", "timeout", "prefix", "limit", "after"):
        assert f"`{parameter}=" in page
    assert (MAX_LIMIT, LIMIT, TIMEOUT, MAX_TIMEOUT) == (1000, 100, 10.0, 60.0), "as the page says"
    assert (HEAD_SECONDS, SECONDS, TAKING_SECONDS, KEEP_ALIVE_SECONDS) == (10.0, 30.0, 30.0, 75), "as the page says"


def test_what_is_compared() -> None:
    """The comparison ignores what differs from run to run, such as ids and times, and nothing else."""
    status = "node  localhost:9001 (22d46898adf5464ba2d41f308f8dce1d)\nterm  1\ncontent  4 keys\n"
    assert form(status) == form(status.replace("22d4", "33d4").replace("term  1", "term   7"))
    assert form(status) != form(status.replace("4 keys", "5 keys"))
    assert form(status) != form(status.replace("9001", "9002"))
    member = "localhost:9001  voter  leader             29  0.0 s ago   0.3.0\n"
    assert form(member) == form(member.replace("  29  0.0", " 130  1.5"))
    assert form(member) != form(member.replace("voter  ", "learner"))
