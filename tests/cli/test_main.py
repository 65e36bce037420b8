"""The command `replidict`: its help, version and exit status."""

import os
import shlex
import socket
import subprocess
import sys
from importlib.metadata import version
from itertools import product
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from replidict.cli.main import main
from replidict.cli.output import errors_as_messages
from replidict.errors import (
    NotCommitted,
    OutcomeUnknown,
    ReadTimeout,
    RemovedError,
    ReplidictError,
    SecurityError,
    StorageError,
)
from replidict.security.modes import security_for
from replidict.testing import Cluster
from tests.support.clusters import cluster, free_addresses
from tests.support.command import run, stdout_of
from tests.support.serving import COMMAND, environment


def test_help_fits_a_screen() -> None:
    """The help of each command fits on a screen of 24 lines. The overview has one line for each command, which is not
    cut short, and `serve` and `revert` have one for each of their many options."""
    longest = {None: 9 + len(main.commands), "serve": 6 + len(main.commands["serve"].params)}
    longest["revert"] = 14 + len(main.commands["revert"].params)
    for name, option in product([None, *main.commands], ["-h", "--help"]):
        done = CliRunner().invoke(main, [*([name] if name else []), option], terminal_width=80)
        assert done.exit_code == 0
        lines = done.output.splitlines()
        assert len(lines) <= longest.get(name, 24) and max(map(len, lines)) <= 80, done.output
        assert name or not any(line.endswith("...") for line in lines[1:]), done.output


@pytest.mark.slow
@pytest.mark.parametrize("command", [[COMMAND], [sys.executable, "-m", "replidict"]], ids=["installed", "module"])
def test_it_is_installed(command: list[str]) -> None:
    """The command can be run as `replidict` and as `python -m replidict`, and prints its version."""
    done = subprocess.run([*command, "--version"], capture_output=True, text=True, check=True, env=environment({}))
    assert done.stdout == f"replidict {version('replidict')}\n"


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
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


SERVE = "serve --addr localhost:{port} --http :{port} --bootstrap"


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("nonsense", "No such command"),
        ("serve", "Missing option"),
        ("serve --nonsense", "No such option"),
        # An empty path is usually a shell variable that is not set. It doesn't stand for the current directory.
        *((line, "the path is empty") for line in ("restore b ''", "restore '' new", "inspect ''", "backup ''")),
        *((line, "the path is empty") for line in ("recover '' --yes", "recover n '' --yes", f"{SERVE} --data ''")),
        # NaN passes range checks.
        *(
            (f"{line} nan", "nan is not a number of seconds")
            for line in ("set k v --ttl", "set k v --timeout", "bench --seconds")
        ),
        # The program that writes the input may take longer than a node keeps an idle client connected.
        ("set k --literal", "standard input is not UTF-8"),
        ("watch a --prefix b", "give KEY or --prefix, not both"),
        ("status localhost:{port}", "status --node HOST:PORT"),
        ("token list localhost:{port}", "token list --node HOST:PORT"),
        ("get localhost:{port} k", "get --node HOST:PORT"),
        ("set user:1 two words", "extra argument (words)\n"),
        ("--node localhost:{port} status", "write it after the command"),
        ("set k -5", "set KEY -- -5"),
        ("set k --litera", "Did you mean"),
        ("keys --prefix a/", "the prefix is an argument: keys PREFIX"),
        ("export --prefix=a/", "the prefix is an argument: export PREFIX"),
        (f"{SERVE} --election-timeout 0.1 --heartbeat 1", "election_timeout= is --election-timeout, heartbeat= is"),
        (f"{SERVE} --heartbeat 0", "positive number below 2**40\nHint: on the command line, heartbeat= is --heart"),
        ("keys --cert c --cert-key k --ca a --cert-name ''", "Hint: on the command line, names= is --cert-name\n"),
        # Without `--`, click would take an option of the job for one of `lock`, or drop a later `--`.
        *(
            (f"lock {line}", "write -- before the command")
            for line in ("n pg_dump -h db", "n job --timeout 60", "--ttl 5 n job --wait=5", "n git log -- file")
        ),
        *((line, "lock NAME [OPTIONS] -- COMMAND") for line in ("lock pg_dump -h db", "lock df -h")),
        *((line, "if it is the key, write -- before it") for line in ("increment --jsn", "increment -j 5")),
    ],
)
def test_a_wrong_command_line(line: str, why: str) -> None:
    """A wrong command line ends with exit status 2 and a message, before the command connects to a node."""
    (nobody,) = free_addresses(1)
    words = shlex.split(line.format(port=nobody.rpartition(":")[2]))
    done = CliRunner(env={"REPLIDICT_NODE": nobody}).invoke(main, words, input=b"\xff")
    assert done.exit_code == 2 and why in done.stderr and "Traceback" not in done.output, done.output


@pytest.mark.parametrize(
    ("words", "flag"),
    [
        ("--join localhost:{port}", "join= is --join"),
        ("--bootstrap --zone ''", "zone= is --zone"),
        ("--bootstrap --listen nowhere", "listen= is --listen"),
        ("--peer 127.0.0.1:{port} --peer 127.0.0.1:{port}", "peers= is --peer"),
    ],
)
def test_an_error_of_serve_names_its_flag(words: str, flag: str, tmp_path: Path) -> None:
    """The node's errors name Python's arguments, so a hint says which flags those are."""
    address, http = free_addresses(2)
    line = f"serve --addr localhost:{{port}} --http {http} {words}".format(port=address.rpartition(":")[2])
    done = CliRunner().invoke(main, [*shlex.split(line), "--data", str(tmp_path / "node")])
    assert done.exit_code == 2 and f"Hint: on the command line, {flag}" in done.stderr, done.output


def test_an_error_is_never_rewritten() -> None:
    """A key may look like a Python argument."""
    message = """the value of 'it\\'s "x" zone=eu' is not a number"""
    with pytest.raises(click.ClickException) as caught, errors_as_messages():
        raise ReplidictError(message)
    assert caught.value.message == message


@pytest.mark.parametrize("line", ["get k", "quota list"], ids=["a client", "a dict"])
@pytest.mark.parametrize("secret", [None, "x" * 32], ids=["no secret", "another secret"])
def test_an_error_from_the_node_names_the_flags(tmp_path: Path, line: str, secret: str | None) -> None:
    """The node's message names Python's arguments. A hint says which flags they are."""
    with cluster(tmp_path, 1, secret="s" * 32) as (node,):
        done = run(node, *line.split(), "--timeout", "1", REPLIDICT_SECRET=secret)
    assert done.exit_code == 7 and done.stderr.endswith("line, tls= is --cert, secret= is --secret-file\n")


@pytest.mark.parametrize(
    "line",
    ["keys", "export", "usage", "jobs", "delete --prefix", "watch --prefix"],
)
def test_the_hint_at_a_prefix_is_quoted_for_the_shell(tmp_path: Path, monkeypatch, line: str) -> None:
    """Otherwise, a pasted hint would name other keys."""
    monkeypatch.setattr("replidict.cli.keys.follow", lambda *_, **__: (change for change in ()))
    with cluster(tmp_path, 1) as (node,):
        assert "'cache$old/'\n" in run(node, *line.split(), "cache$old/*").stderr


@pytest.mark.slow
def test_serve_without_the_extra(tmp_path: os.PathLike[str]) -> None:
    """If the extra `serve` is not installed, the command `serve` says how to install it."""
    program = "import sys; sys.modules['uvicorn'] = None; from replidict.cli.main import main; main()"
    command = "serve --id n --addr localhost:7001 --http :8001 --bootstrap"
    done = subprocess.run(
        [sys.executable, "-c", program, *command.split()],
        capture_output=True, text=True, check=False, env=environment({}), cwd=tmp_path,
    )  # fmt: skip
    assert done.returncode == 1
    advice = "In a clone of replidict, run: pip install '.[serve]'"
    assert done.stderr == f"Error: serve needs uvicorn, from replidict[serve]. {advice}\n"


def test_one_key_is_singular(tmp_path: Path) -> None:
    """`status`, `backup` and `repr` say "1 key", not "1 keys"."""
    with Cluster(1) as cluster:
        d = cluster[0]
        d["a"] = 1
        assert " 1 key, revision 1" in stdout_of(d, "status")
        assert " 1 key, revision 1" in stdout_of(d, "backup", tmp_path / "backup")
        assert " 1 key: " in str(d)


def test_the_error_for_an_unprotected_address_names_the_flags_itself() -> None:
    """It names both `secret=` and `--secret-file`."""
    with pytest.raises(click.ClickException, match=r"same secret=.*--secret-file"), errors_as_messages():
        security_for("192.0.2.1:7000", None, None, False)


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["status", "--node", "replidict:///data?connect={node}"], "either a directory or connect=, not both"),
        (["inspect", "replidict://?connect={node}"], "needs a URL with a directory"),
        (["status", "--node", "{node}", "--token-file", "missing"], "--token-file: can't read a file"),
    ],
    ids=["a directory and connect", "connect for files", "no token file"],
)
def test_a_way_to_a_node_that_cannot_work_is_refused(tmp_path, monkeypatch, arguments, advice):
    """The command says what is wrong before it connects or creates anything."""
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        node = f"127.0.0.1:{listener.getsockname()[1]}"
        done = CliRunner().invoke(main, [argument.format(node=node) for argument in arguments])
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):  # nobody has called
            listener.accept()
    assert done.exit_code != 0 and advice in done.stderr
    assert not list(tmp_path.iterdir())
