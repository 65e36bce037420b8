"""Runs the console blocks of a page, in order and in one shell, and compares the output with the page.

`python -m tests.docs.console docs/reference/command.md` writes the output into the page.

In a block, lines that begin with "$ " are commands, which a backslash continues on the next line. The lines after a
command are its output. Free ports take the place of those on the page. Of what differs from run to run (ids, times,
sizes, indices), only the form is compared. "..." stands for any output.
"""

import doctest
import os
import re
import selectors
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from tests.support.clusters import free_addresses
from tests.support.serving import ROOT, environment

BLOCK = re.compile(r"^```console\n(.*?)^```$", re.DOTALL | re.MULTILINE)
PORT = re.compile(r"\b[89]00\d\b")
LOOKS = re.compile(r"(\w+=\S* )*replidict (status|members|get|keys|locks|usage|clients)\b|curl (?!.*-X)|grep ")
"""Commands that change nothing. They are repeated until they print what is expected, as a user would do."""
TIMEOUT = 60.0  # how long they are repeated, in seconds
MARK = "--- done ---"

_VOLATILE = [
    (r"revision \d{15,}", "revision N"),  # after a restore, the revision is made from the time
    (r" +", " "),
    (r"\b[0-9a-f]{32}\b", "ID"),
    (r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d([,.]\d+)?([+-]\d\d:\d\d)?", "TIME"),
    (r"\b(Mon|Tue|Wed|Thu|Fri|Sat|Sun), \d\d \w{3} \d{4} [\d:]+ GMT", "TIME"),
    (r"\b\d+(\.\d+)? (s|seconds?|minutes?)\b", "SECONDS"),
    (r"\b\d+(\.\d+)? ([KMG]iB|bytes)\b", "SIZE"),
    (r"^(set|get|get --local) +\d.*", r"\1 FIGURES"),
    (r"^ *\d+ +\d+ +(yes|unknown) ", r"N N \1 "),
    (r"((?:localhost|127\.0\.0\.1):\d+) +\d+ +\d+ +", r"\1 N N "),
    (r"(?<=SECONDS ago )(\d+\.\d ms|-)(?= )", "ROUND_TRIP"),  # the leader, which may be any member, has none
    (r"\b\d+\.\d+\b", "FLOAT"),
    (r'("(term|match_index|commit_index|applied_index|digest_index|log_entries|log_bytes)": ?)\d+', r"\1N"),
    (r"\b((term|log entry|the last of term|entries|up to|at least|to) )\d+", r"\1N"),
    (r"^(term|committed|log entries) +\d+", r"\1 N"),
    (r"\b\d+( entries)", r"N\1"),
    (r"(?<=voter )(leader )?\d+", "N"),
    (r"(?<=learner )\d+", "N"),
    (r"-[0-9a-f]{16}\b", "-ID"),
    (r" /\S+/(?=node|settings|before|copy|restored|archive)", " DIRECTORY/"),
    (r"process \d+ on \S+", "PROCESS"),
]


@dataclass
class Step:
    """A command and its expected output. `start` and `end` are the position of the output in the page."""

    command: str
    expected: str
    start: int
    end: int


def steps_of(page: str) -> list[Step]:
    found = []
    for block in BLOCK.finditer(page):
        for match in re.finditer(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", block[1], re.MULTILINE):
            at = block.start(1)
            found.append(Step(match[1], match[2], at + match.start(2), at + match.end(2)))
    return found


class Shell:
    """bash in a directory, with the installed command on its path."""

    def __init__(self, directory: Path, ports: dict[str, str]) -> None:
        self._to = ports
        self._back = {free: port for port, free in ports.items()}
        settings = environment({"LC_ALL": "C.UTF-8", "REPLIDICT_NODE": f"localhost:{ports.get('9001', '')}"})
        settings["PATH"] = f"{Path(sys.executable).parent}:{settings['PATH']}"
        self._process = subprocess.Popen(
            ["bash", "--noprofile", "--norc"], cwd=directory, env=settings, bufsize=0,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        self.run('set -m; curl() { command curl --silent --show-error "$@"; }')  # no progress meter, as on a terminal

    def run(self, command: str) -> str:
        """Run a command. Returns its output, with the ports of the page."""
        assert self._process.stdin is not None and self._process.stdout is not None
        command = PORT.sub(lambda port: self._to[port[0]], command)
        self._process.stdin.write(
            f"{{ {command}\n}} </dev/null 2>&1; s=$?; printf '\\n{MARK}\\n'; (exit $s)\n".encode()
        )
        output = b""
        deadline = time.monotonic() + 120
        with selectors.DefaultSelector() as selector:
            selector.register(self._process.stdout, selectors.EVENT_READ)
            while not output.endswith(f"\n{MARK}\n".encode()):
                assert selector.select(deadline - time.monotonic()), f"{command}: timed out after {output.decode()}"
                piece = os.read(self._process.stdout.fileno(), 65536)
                assert piece, f"the shell ended: {output.decode()}"
                output += piece
        text = output.decode().removesuffix(f"\n{MARK}\n")
        text = re.sub(r"^bash: line \d+: +\d+ (Killed|Terminated).*\n", "", text, flags=re.MULTILINE)
        text = re.sub("|".join(self._back) or "(?!)", lambda port: self._back[port[0]], text)
        return text if not text or text.endswith("\n") else text + "\n"

    def close(self) -> None:
        assert self._process.stdin is not None and self._process.stdout is not None
        try:
            self.run("kill -9 $(jobs -p) 2>/dev/null; wait")
        finally:
            self._process.stdin.close()
            self._process.kill()
            self._process.wait()
            self._process.stdout.close()


def free_ports(commands: str) -> dict[str, str]:
    """Choose a free port for each port in the commands, in the same order, because members are sorted by address."""
    ports = sorted(set(PORT.findall(commands)))
    free = free_addresses(len(ports))
    return dict(zip(ports, sorted(each.rpartition(":")[2] for each in free), strict=True))


def form(text: str) -> list[str]:
    """Return the lines of an output, with placeholders for what differs from run to run."""
    for pattern, stands_for in _VOLATILE:
        text = re.sub(pattern, stands_for, text, flags=re.MULTILINE)
    return [line.rstrip() for line in text.splitlines()]


def matches(output: str, expected: str) -> bool:
    """Whether an output has the form that a page shows."""
    shown = "\n".join(form(expected))
    printed = "\n".join(form(output))
    return doctest.OutputChecker().check_output(shown, printed, doctest.ELLIPSIS | doctest.DONT_ACCEPT_TRUE_FOR_1)


def perform(bash: Shell, step: Step) -> str:
    """Run the command of a step, and return its output. If it changes nothing, repeat it until the output is as
    expected."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        output = bash.run(step.command)
        if matches(output, step.expected) or not LOOKS.match(step.command) or time.monotonic() > deadline:
            return output
        time.sleep(0.2)


def check(path: Path, directory: Path) -> None:
    """Run a page, and check that each command prints what the page says."""
    page = path.read_text()
    steps = steps_of(page)
    with closing(Shell(directory, free_ports(" ".join(step.command for step in steps)))) as bash:
        for step in steps:
            output = perform(bash, step)
            line = page.count("\n", 0, step.start)
            assert matches(output, step.expected), f"{path.name}:{line}: $ {step.command}\n{output}"


def rewrite(path: Path) -> None:
    """Run a page on its own ports, and replace each output on it that has another form now."""
    page = path.read_text()
    pieces = []
    at = 0
    ports = {port: port for step in steps_of(page) for port in PORT.findall(step.command)}
    with tempfile.TemporaryDirectory() as directory, closing(Shell(Path(directory), ports)) as bash:
        for step in steps_of(page):
            print("$", step.command, file=sys.stderr)
            if LOOKS.match(step.command):
                time.sleep(3)  # the output to wait for is not known yet, so give the nodes some time
            output = bash.run(step.command)
            pieces += [page[at : step.start], step.expected if matches(output, step.expected) else output]
            at = step.end
    path.write_text("".join(pieces) + page[at:])


if __name__ == "__main__":
    rewrite(ROOT / sys.argv[1])
