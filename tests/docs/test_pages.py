"""The documentation matches the code. Every Python block in README.md and docs/ is run."""

import ast
import doctest
import io
import logging
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack, redirect_stdout
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest

import replidict
from examples.demo import free_addresses
from replidict import Options
from replidict.contrib.opened import close_all
from tests.docs.upgrade_steps import upgraded_examples
from tests.support.clusters import wait_until
from tests.support.pages import python_blocks

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text()
TREE = Path(os.environ.get("REPLIDICT_PAGES_OF", ROOT))
PAGES = [TREE / "README.md", *sorted((TREE / "docs").glob("**/*.md"))]


def run_examples(text: str, name: str) -> None:
    """Run the Python blocks of a page in order, and compare what they print with the page. "..." matches anything."""
    namespace: dict[str, Any] = {"__name__": Path(name).stem}
    for line, source, output in python_blocks(text):
        with redirect_stdout(io.StringIO()) as printed:
            exec(compile("\n" * line + source, name, "exec", dont_inherit=True), namespace)
        if output is not None:
            matches = doctest.OutputChecker().check_output(output, printed.getvalue(), doctest.ELLIPSIS)
            assert matches, f"{name}:{line} printed:\n{printed.getvalue()}"


def programs(text: str) -> list[str]:
    """Return the blocks of a page that `run_examples` leaves out, because they need a process of their own."""
    return re.findall(r"^```py\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(TREE)))
def test_python_blocks_run(page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The Python blocks of a page run in order, their assertions hold, and they print what the page shows."""
    monkeypatch.chdir(tmp_path)
    logger = logging.getLogger("replidict")  # a page may configure it
    monkeypatch.setattr(logger, "handlers", [*logger.handlers])
    level = logger.level
    try:
        run_examples(page.read_text(), str(page))
    finally:
        close_all()  # as at exit
        logger.setLevel(level)


@pytest.mark.exhaustive
def test_the_pages_of_the_previous_release_still_run(tmp_path: Path) -> None:
    """The examples in the previous release's pages work after the changelog's steps, because people have copied them
    into their programs. They run in a process of their own, because Django can be configured only once.
    """
    environment = os.environ | {"REPLIDICT_PAGES_OF": str(upgraded_examples(tmp_path))}
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", f"{__file__}::test_python_blocks_run"]
    # One example shuts APScheduler down right after a one-off job. With any store, that can crash APScheduler's thread.
    command += ["-W", "ignore:Exception in thread APScheduler"]
    subprocess.run(command, cwd=ROOT, env=environment, check=True)


def test_wrong_output_is_noticed() -> None:
    """An example that prints something else than its page shows fails."""
    page = '```python\nprint("one", 1 + 1)\n```\n\n```text title="Output"\n{}\n```\n'
    run_examples(page.format("one 2"), "page")
    run_examples(page.format("one ..."), "page")
    with pytest.raises(AssertionError, match="one 2"):
        run_examples(page.format("one 3"), "page")


def test_python_blocks_are_found() -> None:
    """`python_blocks` finds the examples of the README and the tutorial, so the other tests don't pass
    for lack of any.
    """
    assert len(python_blocks(README)) == 2
    assert sum(block.output is not None for block in python_blocks((ROOT / "docs" / "tutorial.md").read_text())) >= 8


def test_the_first_program_of_the_readme_runs_as_it_is(tmp_path: Path) -> None:
    """The README's first program needs no other process, and prints what the page shows, also in a second run.
    Only its ports are replaced, so that tests can run in parallel.
    """
    first = python_blocks(README)[0]
    assert re.findall(r"^```(\w+)", README, re.MULTILINE)[:2] == ["sh", "python"]
    for _ in range(2):
        assert subprocess.check_output([sys.executable, "-c", first.source], cwd=tmp_path, text=True) == first.output


def test_the_blocks_of_the_readme_work_in_order_in_one_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The README's cluster example works: each of its three processes prints what all have written, and one that is
    killed catches up after a restart. The README's other examples then run in the same folder.
    """
    monkeypatch.chdir(tmp_path)
    readme = README
    for address, free in zip(set(re.findall(r"localhost:\d+", README)), free_addresses(3), strict=True):
        readme = readme.replace(address, free)
    program = programs(readme)[0]
    Path("node.py").write_text(program)
    numbers = re.findall(r"^python node\.py (\d)$", README, re.MULTILINE)

    def start(number):
        """Start one node's process, which prints to a file."""
        with Path(f"printed{number}").open("w") as printed:
            process = processes.enter_context(
                subprocess.Popen([sys.executable, "-u", "node.py", number], stdout=printed)
            )
        processes.callback(process.kill)
        return process

    def dicts_of(number):
        """Return the dicts that a node has printed since its last start."""
        return [
            ast.literal_eval(line)
            for line in re.findall(r"^\{.*\}$", Path(f"printed{number}").read_text(), re.MULTILINE)
        ]

    def has_all(number):
        return {0, 1, 2} in map(set, dicts_of(number))

    with ExitStack() as processes:
        first, *_ = [start(number) for number in numbers]
        wait_until(lambda: all(map(has_all, numbers)), "each has printed what all have written")

        # Kill node 0. Its first output after the restart must have a newer value from node 1.
        first.kill()
        first.wait()
        printed_before = len(dicts_of(1))
        wait_until(lambda: len(dicts_of(1)) >= printed_before + 2, "the others have written again")
        last_seen = dicts_of(0)[-1][1]
        restarted = start("0")
        wait_until(lambda: has_all(0), "the first has printed again")
        assert dicts_of(0)[0][1] != last_seen

        # Node 0 also catches up after it has lost its disk.
        restarted.kill()
        restarted.wait()
        shutil.rmtree("data0")
        start("0")
        wait_until(lambda: has_all(0), "the first has the dict again")
    run_examples(README, "README.md")


def test_the_program_with_a_schedule_runs_its_jobs_until_sigterm(tmp_path: Path) -> None:
    """The example in the guide to schedules runs its job and exits cleanly on SIGTERM. The test changes only its
    schedule, from every night to every second.
    """
    program = programs((ROOT / "docs/guides/schedules.md").read_text())[0].replace("0 3 * * *", "* * * * * *")
    with subprocess.Popen([sys.executable, "-uc", program], cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "Time to send the digest\n"
        finally:
            process.terminate()
        process.communicate()
    assert process.returncode == 0


def test_the_first_screen_of_the_readme_has_what_people_come_for() -> None:
    """The README's first 45 lines have the commands to install, run, measure and test, and a replicated program."""
    first_screen = "\n".join(README.splitlines()[:45])
    wanted = ["pip install", "make demo", "make bench", "make test", "peers=", "linearizable=True"]
    assert [each for each in wanted if each not in first_screen] == []


def test_every_error_is_explained() -> None:
    """docs/guides/errors.md explains every public error."""
    page = (ROOT / "docs/guides/errors.md").read_text()
    errors = [name for name in replidict.__all__ if isinstance(getattr(replidict, name), type)]
    errors = [name for name in errors if issubclass(getattr(replidict, name), Exception)]
    assert len(errors) == 21
    assert [name for name in errors if f"`{name}`" not in page] == []


def test_every_option_is_listed() -> None:
    """docs/reference/options.md lists every option with its default."""

    def formatted(value: object) -> str:
        if isinstance(value, str | bool | None):
            return f'`"{value}"`' if isinstance(value, str) else f"`{value}`"
        if isinstance(value, int):
            unit, factor = ("MiB", 1 << 20) if value >= 1 << 20 else ("KiB", 1 << 10)
            return f"{value:,}" if value % factor else f"{value // factor} {unit}"
        return str(value)

    page = (ROOT / "docs/reference/options.md").read_text()
    rows = [f"| `{field.name}` | {formatted(field.default)} |" for field in fields(Options)]
    assert [row for row in rows if row not in page] == []


def test_the_design_lists_every_folder() -> None:
    """The table of layers has a row for each folder of the package, and for no other."""
    layers = (ROOT / "docs" / "internals" / "design.md").read_text().partition("### Layers")[2].partition("\n#")[0]
    folders = {path.parent.name for path in (ROOT / "replidict").glob("*/__init__.py")}
    assert set(re.findall(r"^\| `(\w+)/` \|", layers, re.MULTILINE)) == folders
