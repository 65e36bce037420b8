"""Runs the command `replidict` in the tests' own process, and prepares directories for it."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import IO, Any, Literal

from click.testing import CliRunner, Result

from replidict import Options, ReplicatedDict
from replidict.cli.main import main
from replidict.fsm import commands as cmd
from replidict.messages.peer_messages import Entry
from replidict.storage import offline
from tests.support.clusters import Dict
from tests.support.storage import FRAME, WAL, current_wal_bytes, flip_bit, open_rig


def run(node: Dict | str, *arguments: str | Path, given: bytes | IO[bytes] | None = None, **settings: str) -> Result:
    """Run the command in this process, with `node` as the node to talk to."""
    address = node if isinstance(node, str) else str(node.status().address)
    words = [str(each) for each in arguments]
    return CliRunner(env={"REPLIDICT_NODE": address} | settings).invoke(main, words, input=given)


def stdout_of(node: Dict | str, *arguments: str | Path, **how: Any) -> str:
    """The standard output of a command that must succeed."""
    done = run(node, *arguments, **how)
    assert done.exit_code == 0, done.output
    return done.stdout


def inspect(path: Path, *options: str) -> Result:
    return CliRunner().invoke(main, ["inspect", str(path), *options])


def directory_state(path: Path) -> dict[str, tuple[bytes, int, int]]:
    """Return the content, modification time and mode of everything in a directory."""
    found = {}
    for each in path.rglob("*"):
        status = each.stat()
        found[str(each)] = (each.read_bytes() if each.is_file() else b"", status.st_mtime_ns, status.st_mode)
    return found


def append_configurations(disk: Path, *configurations: cmd.Configuration) -> None:
    """Append these configurations to the log of this disk. They are not known to be committed."""
    with open_rig(disk, founders=[offline.inspect(disk).identity.address]) as one:
        for configuration in configurations:
            one.log.append([Entry(one.log.last_index + 1, one.log.last_term, cmd.encode(configuration))])
        one.store.commit()


def directory_with_torn_wal(path: Path, durability: Literal["fsync", "process"], **arguments: Any) -> Path:
    """Return the directory of a killed node whose write-ahead log has a damaged frame in the middle.

    A power failure can cause this if commits are not synced: later frames reach the disk, and an earlier one
    doesn't."""
    with ReplicatedDict[str, int](path, options=Options(durability=durability), **arguments) as d:
        for number in range(40):
            d[f"key {number}"] = number
        torn = Path(shutil.copytree(path, path.with_name("torn")))
    frames = len(current_wal_bytes((torn / WAL).read_bytes())) // FRAME
    flip_bit(torn / WAL, 32 + FRAME * (frames // 2) + 100, 3)
    return torn


def recover(*arguments: Path | str, answer: str | None = None) -> Result:
    return CliRunner().invoke(main, ["recover", *map(str, arguments)], input=answer)


def run_advice(message: str, **environment: str) -> str:
    """Run the command that a message advises in a shell, as it is printed. Returns its standard output."""
    [command] = re.findall(r"`(replidict .*?)`", message)
    script = f'replidict() {{ {shlex.quote(sys.executable)} -m replidict "$@"; }}; {command}'
    done = subprocess.run(["bash", "-c", script], env=os.environ | environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout
