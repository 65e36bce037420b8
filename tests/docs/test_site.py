"""The documentation site: the reference has every public name, and no link within the project is dead."""

import re
import tomllib
from pathlib import Path
from types import ModuleType

import click
import pytest

import replidict.http
import replidict.testing
from docs._hooks.generated_sections import on_page_markdown
from replidict.cli.main import main
from tests.support.serving import ROOT

DOCS = ROOT / "docs"
PAGES = sorted([*ROOT.glob("*.md"), *DOCS.glob("**/*.md")])
LINK = re.compile(r"\]\(([^()\s]+)\)")
REFERENCE = "\n".join(page.read_text() for page in (DOCS / "reference/api").glob("*.md"))
SHOWN = re.findall(r"^::: (\S+)$", REFERENCE, re.MULTILINE)
"""The names whose docstrings the reference shows."""


def without_code(page: Path) -> str:
    return re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)


def anchors(page: Path) -> set[str]:
    """Return the anchors of the page's headings, as both the site and a code forge name them."""
    headings = re.findall(r"^#+ (.*)$", without_code(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def dead_links(page: Path) -> list[str]:
    """Return the page's links to files of the project, or to headings, that don't exist."""
    dead = []
    for link in LINK.findall(without_code(page)):
        if re.match(r"[a-z]+:", link):
            continue
        name, _, anchor = link.partition("#")
        target = (page.parent / name).resolve() if name else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            dead.append(link)
    return dead


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_somewhere(page: Path) -> None:
    """Every relative link leads to an existing file and heading."""
    assert dead_links(page) == []


def test_the_pages_can_be_read_without_mkdocs() -> None:
    """No page has boxes, tabs or includes, which plain Markdown shows as code or as run-on text."""
    only_for_mkdocs = re.compile(r"^ *(!!!|\?\?\?|===|--8<--) ", re.MULTILINE)
    assert [page.name for page in PAGES if only_for_mkdocs.search(page.read_text())] == []


def test_the_page_of_the_package_has_no_relative_links() -> None:
    """The package's description has only absolute links, because a package index shows it without the
    project's files.
    """
    description = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["readme"]["text"]
    assert [link for link in LINK.findall(description) if not link.startswith("https://")] == []


def test_dead_links_are_found(tmp_path: Path) -> None:
    """`dead_links` finds links to a page or a heading that does not exist."""
    (tmp_path / "there.md").write_text("# A heading\n")
    page = tmp_path / "page.md"
    page.write_text("[1](there.md) [2](there.md#a-heading) [3](gone.md) [4](there.md#gone) [5](https://example.org/)\n")
    assert dead_links(page) == ["gone.md", "there.md#gone"]


@pytest.mark.parametrize(
    "module", [replidict, replidict.aio, replidict.testing, replidict.http], ids=lambda module: module.__name__
)
def test_every_public_name_is_in_the_reference(module: ModuleType) -> None:
    """docs/reference/api shows the docstring of each name that a module of the package exports."""
    names = [f"{module.__name__}.{name}" for name in module.__all__]
    assert len(names) > 0
    assert [name for name in names if name not in SHOWN] == []
    assert len(SHOWN) == len(set(SHOWN))


def test_every_adapter_is_in_the_reference() -> None:
    """docs/reference/api shows each public class and function of `replidict.contrib`."""
    shared_by_adapters = {
        "caching",
        "calls",
        "entries",
        "keys",
        "old_deadlines",
        "opened",
        "quota",
        "settings",
        "url_mistakes",
    }
    public = [
        f"replidict.contrib.{file.stem}.{name}"
        for file in (ROOT / "replidict" / "contrib").glob("*.py")
        if file.stem not in shared_by_adapters
        and file.stem not in ("patroni_config", "patroni_launchers")  # used through patroni.yml and the commands
        for name in re.findall(r"^(?:class|def) ([A-Za-z]\w*)", file.read_text(), re.MULTILINE)
    ]
    assert len(public) > 5
    assert [name for name in public if name not in SHOWN] == []


def test_every_page_is_in_the_navigation() -> None:
    """The site's menu has every page in docs."""
    navigation = (ROOT / "mkdocs.yml").read_text()
    pages = [str(page.relative_to(DOCS)) for page in DOCS.glob("**/*.md")]
    assert [page for page in pages if not re.search(rf"[ :]{re.escape(page)}$", navigation, re.MULTILINE)] == []


def test_the_readme_names_only_real_guarantees() -> None:
    """Each guarantee in the README is on the page that gives its exact terms."""
    guarantees = re.findall(r"^\d+\. \*\*(.+?)\*\*", (DOCS / "guarantees.md").read_text(), re.MULTILINE)
    in_readme = re.findall(r"^- \*\*(.+?)\*\*", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert "Durable." in in_readme
    assert set(in_readme) <= set(guarantees)


def test_the_site_has_every_option_of_the_command() -> None:
    """Each option is in the section of its command, including those of subcommands such as `token create`."""
    page = on_page_markdown((DOCS / "reference/command-options.md").read_text())
    sections = dict(section.split("\n", 1) for section in page.split("\n## "))
    commands = [("replidict", main)]
    while commands:
        name, command = commands.pop()
        flags = {flag for each in command.params if isinstance(each, click.Option) for flag in each.opts}
        assert flags <= set(re.findall(r"-[\w-]+", sections[name])), name
        commands += [(f"{name} {child}", each) for child, each in getattr(command, "commands", {}).items()]
