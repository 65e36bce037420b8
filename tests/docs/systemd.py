"""Machines that run the runbook's unit, and into which a test pastes the runbook's steps.

A machine is a shell with a folder and ports of its own, which take the place of those on the page. Shell functions
stand in for `systemctl` and `runuser`, and the current user for the user `replidict`.
"""

import os
import re
import textwrap
from pathlib import Path

from tests.docs.console import Shell
from tests.support.serving import COMMAND, ROOT

RUNBOOK = (ROOT / "docs/operations/runbook.md").read_text()

STAND_INS = """
runuser() { "${@:4}"; }
systemctl() {
    case "$*" in
        "start replidict" | "enable --now replidict") bash ~/service >> ~/log 2>&1 & MAINPID=$! ;;
        "stop replidict") if kill $MAINPID 2> /dev/null; then wait $MAINPID; fi ;;
        "restart replidict") systemctl stop replidict && systemctl start replidict ;;
        "reload replidict") kill -HUP $MAINPID ;;
        daemon-reload) ;;
        *) false ;;
    esac
}
"""


def blocks(heading: str, step: int = 0, language: str = "sh") -> list[str]:
    """Return the code blocks in a numbered step of a section. Step 0 is the text before the first step."""
    section = RUNBOOK.partition(f"## {heading}\n")[2].partition("\n##")[0]
    text = re.split(r"^\d\. ", section, flags=re.MULTILINE)[step]
    found = re.findall(rf"```{language}\b.*?\n(.*?) *```", text, re.DOTALL)
    return [textwrap.dedent(block) for block in found]


class Machine:
    """One of the runbook's machines. `addresses` maps the addresses on the page to free ones."""

    def __init__(self, name: str, home: Path, addresses: dict[str, str]) -> None:
        self.name = name
        self.home = home
        self.etc = home / "etc"
        self.data = home / "lib/node"
        self.address = addresses[f"{name}:9001"]
        self._replacements = {
            "%H": name,
            "$HOSTNAME": name,
            **addresses,
            "/opt/replidict/bin/replidict": str(COMMAND),
            "/etc/replidict": str(self.etc),
            "/var/lib/replidict": str(self.data.parent),
            "-o replidict": f"-o {os.getuid()}",
            "chown replidict": f"chown {os.getuid()}",
        }
        self.etc.mkdir(parents=True)
        self._shell = Shell(home, {})
        self.run(f"HOME={home}{STAND_INS}")
        self.run(blocks("Prepare your shell")[0])

    def localize(self, text: str) -> str:
        """Replace the page's names, paths and addresses with this machine's."""
        for on_page, here in self._replacements.items():
            text = text.replace(on_page, here)
        return text

    def install_unit(self, environment: str | None = None, arguments: str = "") -> None:
        """Install the page's unit, optionally with another `Environment=` line and more arguments."""
        [unit] = blocks("Run under systemd", language="ini")
        [command] = re.findall(r"ExecStart=(.*)", unit.replace("\\\n", ""))
        [variables] = re.findall(r"Environment=(.*)", environment or unit)
        (self.home / "service").write_text(self.localize(f"{variables} exec {command} {arguments}"))

    def attempt(self, commands: str) -> str:
        """Run commands that may fail, and return their output."""
        return self._shell.run(self.localize(commands))

    def run(self, commands: str) -> str:
        """Run commands, check that the last one succeeds, and return their output."""
        output = self.attempt(commands)
        assert self.attempt("echo $?") == "0\n", f"{self.name}: {commands}\n{output}"
        return output

    def paste(self, heading: str, step: int, answer: str = "", **placeholders: str) -> str:
        """Run the commands of a step, with an answer to their question, and return their output."""
        [commands] = blocks(heading, step)
        for placeholder, value in placeholders.items():
            commands = commands.replace(placeholder, value)
        return self.run(f"{{ {commands} }} <<< '{answer}'")

    def crash(self) -> None:
        self.attempt("kill -9 $MAINPID; wait $MAINPID; unset MAINPID")

    def close(self) -> None:
        self._shell.close()
