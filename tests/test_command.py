"""The command `replidict`: its help, version and exit status."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.metadata import version
from itertools import product

import click
import pytest
from click.testing import CliRunner

from replidict.command.main import main
from replidict.command.output import errors_as_messages
from replidict.errors import (
    NotCommitted,
    OutcomeUnknown,
    ReadTimeout,
    RemovedError,
    ReplidictError,
    SecurityError,
    StorageError,
)
from tests.clusters import free_addresses
from tests.serving import COMMAND, environment


def test_help_fits_a_screen() -> None:
    """The help of each command fits on a screen of 24 lines, and the overview has a line for each command."""
    for name, option in product([None, *main.commands], ["-h", "--help"]):
        done = CliRunner().invoke(main, [*([name] if name else []), option], terminal_width=80)
        assert done.exit_code == 0
        lines = done.output.splitlines()
        assert len(lines) <= (24 if name else 9 + len(main.commands)) and max(map(len, lines)) <= 80, done.output


@pytest.mark.parametrize("command", [[COMMAND], [sys.executable, "-m", "replidict"]], ids=["installed", "module"])
def test_it_is_installed(command: list[str]) -> None:
    """The command can be run as `replidict` and as `python -m replidict`, and prints its version."""
    done = subprocess.run([*command, "--version"], capture_output=True, text=True, check=True, env=environment({}))
    assert done.stdout == f"replidict {version('replidict')}\n"


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion(shell: str) -> None:
    """The command generates completion scripts for shells, and completes the names of its subcommands."""
    settings = environment({"_REPLIDICT_COMPLETE": f"{shell}_source"})
    done = subprocess.run([COMMAND], capture_output=True, text=True, check=False, env=settings)
    assert "_REPLIDICT_COMPLETE" in done.stdout
    words = {"COMP_WORDS": "replidict se", "COMP_CWORD": "se" if shell == "fish" else "1"}
    settings = environment({"_REPLIDICT_COMPLETE": f"{shell}_complete"} | words)
    done = subprocess.run([COMMAND], capture_output=True, text=True, check=False, env=settings)
    assert "serve" in done.stdout


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (ReplidictError, 1),
        (FileExistsError, 1),
        (ValueError, 2),
        (NotCommitted, 3),
        (RemovedError, 8),
        (OutcomeUnknown, 4),
        (StorageError, 5),
        (ReadTimeout, 6),
        (SecurityError, 7),
    ],
)
def test_each_failure_has_its_exit_status(error: type[Exception], status: int) -> None:
    """Scripts can tell errors apart by the exit status."""
    with pytest.raises(click.ClickException, match="the message") as caught, errors_as_messages():
        raise error("the message")
    assert caught.value.exit_code == status


def test_a_wrong_command_line_is_a_2() -> None:
    """A wrong command line ends with an error message and exit status 2, without a traceback."""
    for arguments in (["nonsense"], ["serve"], ["serve", "--nonsense"]):
        done = CliRunner().invoke(main, arguments)
        assert done.exit_code == 2 and "Error: " in done.output and "Traceback" not in done.output


@pytest.mark.parametrize(
    "words",
    [
        ["restore", "backup", ""], ["restore", "", "new"], ["recover", "", "--yes"], ["recover", "node", "", "--yes"],
        ["inspect", ""], ["backup", ""], ["serve", "--addr", "localhost:9001", "--http", ":8001", "--data", ""],
    ],
)  # fmt: skip
def test_an_empty_path_is_refused(words: list[str]) -> None:
    """An empty path is usually a shell variable that is not set. It doesn't stand for the current directory."""
    done = CliRunner().invoke(main, words)
    assert done.exit_code == 2 and "the path is empty" in done.stderr


def test_a_value_that_looks_like_an_option() -> None:
    """If a negative number is taken for an option, the error says how to pass it. For a mistyped option it doesn't."""
    for value, hint in (("-5", True), ("--litera", False)):
        done = CliRunner().invoke(main, ["set", "k", value, "--node", free_addresses(1)[0]])
        assert (done.exit_code, "set KEY -- -5" in done.output) == (2, hint), done.output


def test_serve_without_the_extra(tmp_path: os.PathLike[str]) -> None:
    """If the extra `serve` is not installed, the command `serve` says how to install it."""
    program = "import sys; sys.modules['uvicorn'] = None; from replidict.command.main import main; main()"
    command = "serve --id n --addr localhost:7001 --http :8001 --bootstrap"
    done = subprocess.run(
        [sys.executable, "-c", program, *command.split()],
        capture_output=True, text=True, check=False, env=environment({}), cwd=tmp_path,
    )  # fmt: skip
    assert done.returncode == 1
    assert done.stderr == "Error: serve needs uvicorn, which comes with: pip install 'replidict[serve]'\n"
