"""The changes that the changelog asks of somebody who has copied the previous release's examples."""

import shutil
from pathlib import Path
from typing import NamedTuple

from tests.compat import old_release


class Step(NamedTuple):
    """A replacement in a file of the previous release. `row` quotes the changelog's row for the break."""

    row: str
    file: str
    old: str
    new: str


STEPS: dict[str, list[Step]] = {}
"""The steps for each release."""


def upgraded_examples(folder: Path) -> Path:
    """Copy the previous release's pages and package to a folder, and apply the steps. Return the folder."""
    sources = old_release.sources(old_release.PREVIOUS)
    shutil.copytree(sources, folder, ignore=shutil.ignore_patterns("tests", "__pycache__"), dirs_exist_ok=True)
    changelog = (old_release.ROOT / "CHANGELOG.md").read_text()
    for step in STEPS.get(old_release.PREVIOUS, []):
        assert step.row in changelog, f"the changelog doesn't list the break in {step.file}"
        text = (folder / step.file).read_text()
        assert text.count(step.old) == 1, step
        (folder / step.file).write_text(text.replace(step.old, step.new))
    return folder
