"""Destroys and replaces every machine of a cluster that uses `discover=`, under load.

`test_replacement` runs `python -m tests.chaos.replacement DIRECTORY STORY` in new namespaces.

A machine is a network namespace on a bridge, with a host name and a directory. One name resolves to all machines.
Nothing here changes the cluster's members: it only starts and destroys machines, and asks them what they see.
"""

import json
import shutil
import subprocess
import sys
import time
from itertools import count
from pathlib import Path
from typing import Any

from tests.chaos import replacement_node
from tests.chaos.replacement_node import NAME, OPTIONS, PORT
from tests.support.clusters import wait_until
from tests.support.namespaces import Hosts, make_bridge, plug_in, unplug


class Machine:
    def __init__(self, root: Path, number: int) -> None:
        self.name = f"machine{number}"
        self.ip = f"10.0.1.{number}"
        self.address = f"{self.ip}:{PORT}"
        self._disk = root / self.name
        self._disk.mkdir()
        plug_in(self.name, self.ip)

    def start(self) -> None:
        boot = ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', self.name]
        self._process = subprocess.Popen(
            ["ip", "netns", "exec", self.name, *boot, sys.executable, "-P", replacement_node.__file__],
            cwd=self._disk, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip

    def destroy(self) -> None:
        unplug(self.name)  # first, so that the others get no notice
        self._process.kill()
        self._process.communicate()
        shutil.rmtree(self._disk)

    def ask(self, question: str) -> Any:
        assert self._process.stdout is not None
        print(question, file=self._process.stdin, flush=True)
        answer = self._process.stdout.readline()
        assert answer, f"the program on {self.name} has ended"
        return json.loads(answer)


class Fleet:
    """The machines that exist, and the name that lists them."""

    def __init__(self, root: Path) -> None:
        self.machines: dict[str, Machine] = {}
        self._root = root
        self._numbers = count(1)
        self._hosts = Hosts(root / "hosts")

    def add(self, how_many: int) -> None:
        new = [Machine(self._root, next(self._numbers)) for _ in range(how_many)]
        self.machines |= {machine.address: machine for machine in new}
        self._publish()
        for machine in new:
            machine.start()
        for machine in new:
            self._wait_for_write(machine)

    def destroy(self, address: str) -> None:
        self.machines.pop(address).destroy()
        self._publish()

    def _publish(self) -> None:
        self._hosts.publish((each.ip, name) for each in self.machines.values() for name in (NAME, each.name))

    def _wait_for_write(self, machine: Machine) -> None:
        wait_until(lambda: f"{machine.address}/" in self.acknowledged(), f"a write on {machine.name} is acknowledged")

    def acknowledged(self) -> str:
        """The keys whose writes were acknowledged, one on each line."""
        return (self._root / "acknowledged").read_text()

    def roles(self) -> dict[str, str]:
        """The role of each member. Empty if the cluster can't commit a write at the moment."""
        return next(iter(self.machines.values())).ask("roles") or {}

    def wait_for_voters(self) -> list[str]:
        """Wait until the cluster has three voters, all of which exist. Returns them, beginning with the leader."""
        voters: list[str] = []

        def all_exist() -> bool:
            roles = self.roles()
            voters[:] = sorted((address for address in roles if roles[address] != "standby"), key=roles.__getitem__)
            return len(voters) == 3 and self.machines.keys() >= set(voters)

        wait_until(all_exist, "three machines that exist are the voters", 60)
        return voters


def lose_the_leader(fleet: Fleet) -> None:
    fleet.add(4)
    leader, *_ = fleet.wait_for_voters()
    fleet.destroy(leader)
    fleet.wait_for_voters()


def lose_every_machine(fleet: Fleet) -> None:
    fleet.add(5)
    originals = list(fleet.machines)
    founders = fleet.wait_for_voters()
    wait_until(lambda: fleet.roles().keys() == set(originals), "all are members of one cluster")

    # Lose the leader, and then a second of the three first voters. Without a new voter, that would be the majority.
    fleet.destroy(founders[0])
    lost_at = time.monotonic()
    fleet.wait_for_voters()
    took = time.monotonic() - lost_at
    fleet.destroy(founders[1])
    assert took <= OPTIONS.replace_after + 10, f"the voter was replaced only after {took:.1f} s"
    fleet.wait_for_voters()
    fleet.add(2)

    for address in originals:
        if address in fleet.machines:
            fleet.destroy(address)
            fleet.add(1)
            fleet.wait_for_voters()

    assert len(fleet.machines) == 5 and fleet.machines.keys().isdisjoint(originals)
    wait_until(lambda: fleet.roles().keys() == fleet.machines.keys(), "the destroyed machines are forgotten")


STORIES = {"leader": lose_the_leader, "all": lose_every_machine}


def main(root: Path, story: str) -> None:
    make_bridge("10.0.0.254")
    (root / "acknowledged").touch()
    fleet = Fleet(root)
    STORIES[story](fleet)
    keys = fleet.acknowledged().split("\n")[:-1]
    for machine in fleet.machines.values():
        content = None
        while content is None:
            content = machine.ask("content")
        lost = [key for key in keys if content.get(key) != key]
        assert not lost, f"{machine.name} lacks {len(lost)} of {len(keys)} acknowledged writes, such as {lost[0]}"
    print(f"{len(keys)} writes were kept")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
