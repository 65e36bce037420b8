"""The situations in which the power is cut."""

import random
import threading
from collections.abc import Iterator
from contextlib import suppress

from replidict import RemovedError, ReplicatedDict
from replidict.node import backups
from replidict.node.repair.files import DAMAGED, MEMBER
from replidict.storage import snapshot
from replidict.storage.archive.node_files import SNAPSHOTS
from replidict.storage.directory import FILE_NAME
from replidict.storage.offline import inspect
from replidict.storage.recovery import survivors
from replidict.storage.state import journal
from replidict.storage.state.state_table import GATHER_ENTRIES
from replidict.version import LEVEL, OLDEST
from tests.chaos.power.ledger import Ledger
from tests.chaos.power.story import TIMEOUT, Story, wait_until_archived
from tests.support.clusters import Dict, leader_of, node_of, wait_until
from tests.support.repairs import damage_database

MANY = GATHER_ENTRIES + 20
"""After this many writes, a node has updated its state table and compacted its log."""


class Single(Story):
    """A single node, for whose losses no peer can make up."""

    weight = 3

    def acts(self):
        return [self.first_run, self.after_a_kill]

    def first_run(self) -> Iterator[str]:
        yield "founding"
        d = self.open()
        yield "small writes"
        self.write(d, "small", 30, threads=3)
        self.write(d, "small", MANY)
        yield "large writes"
        self.write(d, "large", 3, 900_000, threads=3)
        self.write(d, "large", 1, 3_000_000)  # the write-ahead log outgrows its usual size
        self.write(d, "medium", 20, 30_000)
        yield "deletes"
        self.delete(d, "large")
        self.write(d, "small", MANY)
        yield "kill during writes"
        threading.Thread(target=self.write, args=(d, "medium", 20, 30_000)).start()
        self.write(d, "small", 3)

    def after_a_kill(self) -> Iterator[str]:
        yield "start after a kill"
        d = self.open()
        self.write(d, "small", 5)
        yield "close"
        d.close()
        yield "start after a close"
        self.write(self.open(), "small", 5)

    def check(self, ledger, rng):
        if ledger.is_complete("founding") and rng.random() < 0.5:
            damage = inspect(self.path(0)).damage
            assert damage is None, f"`inspect` takes the cut for damage: {damage}"
        self.check_nodes(ledger, [0])


class Large(Story):
    """A dict is so large that overwritten values go to the journal, which is merged between writes and on closing."""

    KEYS = tuple(f"key/{number}" for number in range(journal.LARGE_KEYS))

    def acts(self):
        return [self.die_in_a_merge, self.after_a_kill]

    def _overwrite(self, d: Dict) -> None:
        journal.LEAST_DUE_ROWS = 0  # fewer writes then lead to a merge; each act has a process of its own
        self.write_together(d, random.sample(self.KEYS, 250), ttl=3600)

    def die_in_a_merge(self) -> Iterator[str]:
        d = self.open()
        wait_until(lambda: d.status().feature_level == LEVEL, "the level has risen")
        for start in range(0, len(self.KEYS), 500):
            self.write_together(d, self.KEYS[start : start + 500])
        store = node_of(d).store
        yield "journal"
        while not store.journal.merge_due:
            self._overwrite(d)
        yield "merge"
        for _ in range(4):
            self._overwrite(d)
        wait_until(lambda: not store.journal.merge_due, "the merge has ended", TIMEOUT)
        while not store.journal.merge_due:
            self._overwrite(d)

    def after_a_kill(self) -> Iterator[str]:
        yield "start in a merge"
        d = self.open()
        self._overwrite(d)
        yield "merge on closing"
        d.close()

    def check(self, ledger, rng):
        self.check_nodes(ledger, [0])


class Upgrade(Story):
    """A node raises its feature level, which changes the format of its files."""

    def acts(self):
        return [self.raise_the_level]

    def raise_the_level(self) -> Iterator[str]:
        with self.open(max_feature_level=OLDEST.level) as d:
            yield "oldest level"
            self.write(d, "old", 3, 30_000)
        yield "newest level"
        d = self.open()
        wait_until(lambda: d.status().feature_level == LEVEL, "the level has risen")
        self.write(d, "new", 3, 30_000)

    def check(self, ledger, rng):
        self.check_nodes(ledger, [0])


class Snapshots(Story):
    """A node takes automatic snapshots while it is written to, and deletes the older ones."""

    def acts(self):
        return [self.take_snapshots]

    def take_snapshots(self) -> Iterator[str]:
        backups.EVERY = 0.05
        backups.POLL_INTERVAL = 0.05
        d = self.open(snapshot_retain=1)
        yield "first snapshots"
        seen: set[str] = set()
        while len(seen) < 3:  # a snapshot is durable before the next one begins
            self.write(d, "key", 5, 2000)
            seen.update(self._snapshots())
        yield "later snapshots"
        while seen.intersection(self._snapshots()):
            self.write(d, "key", 5, 2000)

    def _snapshots(self) -> list[str]:
        return [file.name for file in (self.path(0) / SNAPSHOTS).glob("*.db")]

    def check(self, ledger, rng):
        assert self._snapshots() or not ledger.is_complete("first snapshots"), "all snapshots are gone"
        for name in self._snapshots():
            snapshot.check(self.path(0) / SNAPSHOTS / name)
        self.check_nodes(ledger, [0])


class Copies(Story):
    """A node uploads to an archive and writes a backup. Both are then restored."""

    weight = 2
    SOURCES = ("archive", "backup")

    def arguments(self, number):
        return {"archive": self.root / "archive"}

    def acts(self):
        return [self.copy_and_restore]

    def copy_and_restore(self) -> Iterator[str]:
        d = self.open()
        yield "writes"
        self.write(d, "key", 5, 30_000)
        wait_until_archived(d, self.root / "archive")
        self.write(d, "key", 10)
        yield "archive"
        wait_until_archived(d, self.root / "archive")
        wait_until(lambda: d.status().archive_lag == 0, "the node reports the upload")
        yield "backup"
        d.backup(self.root / "backup")
        for source in self.SOURCES:
            yield f"restore of the {source}"
            ReplicatedDict.restore(self.root / source, self.root / f"from-{source}")
        yield "end"

    def check(self, ledger, rng):
        if ledger.is_complete("archive"):
            self._check_restore(ledger, "archive")
        if ledger.is_complete("backup") or (self.root / "backup").exists():
            self._check_restore(ledger, "backup")
        wait_until_archived(self.check_nodes(ledger, [0]), self.root / "archive")

    def _check_restore(self, ledger: Ledger, source: str) -> None:
        """An interrupted restore has either made a complete directory, or can be repeated."""
        target = self.root / f"from-{source}"
        if not ledger.is_complete(f"restore of the {source}") and not (target / FILE_NAME).exists():
            ReplicatedDict.restore(self.root / source, target)
        with ReplicatedDict(target, timeout=TIMEOUT) as d:
            ledger.check(f"the restored {source}", d.snapshot())


class Cluster(Story):
    """Three founders lose their leader, which comes back so late that it needs a snapshot."""

    weight = 3

    def arguments(self, number):
        own = self.addresses[number]
        return {"address": own, "peers": [address for address in self.addresses if address != own]}

    def acts(self):
        return [self.found, self.change_the_leader]

    def found(self) -> Iterator[str]:
        yield "founding"
        nodes = [self.open(number) for number in range(3)]
        for d in nodes:
            self.write(d, "small", 2)
        wait_until(lambda: sum(member.voter for member in nodes[0].members()) == 3, "all nodes vote")
        self.write(nodes[0], "small", 1)
        for d in nodes:
            d.barrier()
        yield "writes"
        self.write(nodes[0], "small", 20, threads=3)
        self.write(nodes[1], "large", 2, 200_000)

    def change_the_leader(self) -> Iterator[str]:
        yield "start after a kill"
        nodes = [self.open(number) for number in range(3)]
        leader = leader_of(nodes)
        number = self.addresses.index(leader.status().address)
        yield "without the leader"
        nodes.pop(number).close()
        end = node_of(leader).store.log.last_index
        while any(node_of(d).store.log.start.index <= end for d in nodes):
            self.write(nodes[0], "small", 20)
        yield "snapshot install"
        returned = self.open(number)
        self.write(returned, "small", 5)
        assert node_of(returned).engine.snapshots.installed

    def check(self, ledger, rng):
        order = rng.sample(range(3), 3)
        if ledger.is_complete("founding"):
            self.check_nodes(ledger, order[:2], order[2:])
        else:
            self.check_nodes(ledger, order)


class Discovery(Cluster):
    """Three nodes create a cluster with `discover=`."""

    weight = 1

    def arguments(self, number):
        return {"address": self.addresses[number], "discover": self.addresses}

    def acts(self):
        return [self.found]


class Join(Story):
    """Two nodes use `join=`. The first gets the founder's log, and the second a snapshot."""

    weight = 2

    def arguments(self, number):
        return {"address": self.addresses[number], "join": self.addresses[0] if number else None}

    def acts(self):
        return [self.grow]

    def grow(self) -> Iterator[str]:
        founder = self.open(0)
        self.write(founder, "key", 5, 30_000)
        yield "first join"
        nodes = [founder, self.open(1)]
        while not all(node_of(d).store.log.start.index for d in nodes):
            self.write(nodes[1], "small", 20)
        yield "second join"
        last = self.open(2)
        self.write(last, "small", 5)
        assert node_of(last).engine.snapshots.installed
        wait_until(lambda: all(member.voter for member in last.members()), "all nodes vote")

    def check(self, ledger, rng):
        self.check_nodes(ledger, [0, 1, 2] if ledger.has_begun("second join") else [0, 1])


class Repair(Cluster):
    """One of three founders is damaged, and repairs itself."""

    weight = 2

    def acts(self):
        return [self.damage, self.repair]

    def damage(self) -> Iterator[str]:
        nodes = [self.open(number) for number in range(3)]
        wait_until(lambda: (self.path(0) / MEMBER).exists(), "the node can repair itself")
        self.write(nodes[0], "small", MANY)
        nodes[0].close()
        damage_database(self.path(0))
        self.write(nodes[1], "key", 3)
        yield from ()

    def repair(self) -> Iterator[str]:
        other = self.open(1)
        _ = self.open(2)
        other.barrier()
        yield "repair"
        d = self.open(0)
        yield "catching up"
        self.write(d, "key", 5)
        wait_until(lambda: all(member.voter for member in d.members()), "all nodes vote")

    def check(self, ledger, rng):
        d = self.check_nodes(ledger, [1, 2], [0])
        wait_until(lambda: sum(member.voter for member in d.members()) == 3, "all nodes vote")
        assert (self.path(0) / DAMAGED / FILE_NAME).exists(), "the damaged database is gone"


class Recover(Story):
    """`recover` makes a new cluster from two disks of a killed one."""

    def arguments(self, number):
        own = self.addresses[number]
        is_founding = not self.path(number).exists()
        return {"address": own, "peers": [address for address in self.addresses if is_founding and address != own]}

    def acts(self):
        return [self.leave_one_behind, self.recover]

    def leave_one_behind(self) -> Iterator[str]:
        nodes = [self.open(number) for number in range(3)]
        for d in nodes:
            self.write(d, "key", 3, 30_000)
        nodes[1].close()
        self.write(nodes[0], "key", 5)
        yield from ()

    def recover(self) -> Iterator[str]:
        yield "recover"
        self._recover()
        yield "first start"
        self.write(self.open(), "key", 3)

    def _recover(self) -> None:
        with survivors(self.path(0), [self.path(1)]) as disks:
            disks.recover()

    def check(self, ledger, rng):
        if not ledger.is_complete("recover") and inspect(self.path(0)).recovered is None:
            self._recover()
        with suppress(RemovedError):
            self.open(1)
            raise AssertionError("a member of the old cluster can still be started")
        self.check_nodes(ledger, [0])


STORIES = {
    story.__name__.lower(): story
    for story in (Single, Large, Upgrade, Snapshots, Copies, Cluster, Discovery, Join, Repair, Recover)
}
