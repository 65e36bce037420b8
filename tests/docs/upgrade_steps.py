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


STEPS = {
    "1.3.3": [
        Step(
            "Flask-Caching needs `CACHE_TYPE",
            "docs/guides/cachelib.md",
            '"replidict.contrib.cachelib.ReplidictCache"',
            '"replidict.contrib.flask_caching.ReplidictCache"',
        ),
        Step(
            "waits for every listed node",
            "docs/guides/errors.md",
            "  # c never starts\n",
            '\nwith ReplicatedDict("data/n3", address=c, peers=[a, b]) as d3:\n    d3.wait_ready()\n',
        ),
        Step("One counter numbers the jobs of all queues", "docs/guides/queues.md", "\n1 dog.jpg", "\n2 dog.jpg"),
        Step("One counter numbers the jobs of all queues", "docs/guides/queues.md", "\n1 1\n", "\n4 4\n"),
        Step("A stream's numbers go on after `destroy`", "replidict/api/streams.py", "(1, None, 1)", "(1, None, 2)"),
        Step("need not begin at 1", "replidict/api/queues.py", "(1, None, 1)", "(1, None, 2)"),
    ],
}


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
