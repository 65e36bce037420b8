"""Three machines with the same `discover=`, whose disks can be lost, restored and recovered."""

import shutil
from dataclasses import replace
from pathlib import Path

from replidict import ReplicatedDict
from replidict.storage.recovery import survivors
from tests.support.clusters import QUICK, free_addresses, wait_until

ALL = range(3)
PATIENT = replace(QUICK, election_timeout=1.25)
"""With these options, a restored node waits 5 s for a rival's answer, so it doesn't take a pause for silence."""


class Machines:
    """The machines are numbered from 0. Their dict has the key "old"."""

    def __init__(self, root: Path, addresses=None):
        self.root = root
        self.backup = root / "backup"
        self.addresses = addresses or free_addresses(3)
        self.arguments = {"discover": self.addresses, "timeout": 60}
        self.nodes = {}
        self.restored = set()

    def path(self, number):
        return self.root / str(number)

    def start(self, number, **arguments):
        options = PATIENT if number in self.restored else QUICK
        arguments = {"address": self.addresses[number], "options": options} | self.arguments | arguments
        if arguments.get("discover") is None:
            arguments.pop("voter_count", None)
        self.nodes[number] = ReplicatedDict(self.path(number), **arguments)
        return self.nodes[number]

    def stop(self, *numbers):
        for number in numbers:
            self.nodes.pop(number).close()

    def close(self):
        self.stop(*self.nodes)

    def create_cluster(self):
        """Start all machines, and take the backup."""
        for number in ALL:
            self.start(number)
        self.nodes[0]["old"] = True
        self.assert_one_cluster("old")
        self.nodes[0].backup(self.backup)

    def create_backup(self):
        """Take the backup from a dict that is gone."""
        with ReplicatedDict(self.root / "gone", options=QUICK) as d:
            d["old"] = True
            d.backup(self.backup)

    def wipe(self, number):
        shutil.rmtree(self.path(number), ignore_errors=True)
        self.restored.discard(number)

    def restore(self, number):
        self.wipe(number)
        ReplicatedDict.restore(self.backup, self.path(number), address=self.addresses[number])
        self.restored.add(number)

    def recover(self, number):
        with survivors(self.path(number), []) as disks:
            disks.recover()
        self.restored.add(number)

    def assert_one_cluster(self, *keys):
        """Check that the running nodes become one cluster, which has exactly these keys."""
        for d in self.nodes.values():
            d.barrier()
            assert list(d) == list(keys)
        wait_until(lambda: len({d.status().cluster_id for d in self.nodes.values()}) == 1, "they are one cluster")
