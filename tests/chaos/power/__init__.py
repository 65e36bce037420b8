"""Power cuts under real nodes, on all machines at once.

Each story runs once, on a file system that records its operations in one order with the acknowledgements of its writes.
A cut is a point in that record. Nodes are started on what a disk may hold at that point.

These are violations: a node doesn't start with its usual arguments; a majority lacks an acknowledged write; the nodes
differ; a backup, a snapshot, the archive or a node's history is unusable; `recover` or `restore` can't be repeated.
"""

import math
import random
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import closing
from itertools import cycle, islice
from pathlib import Path
from typing import Any, Literal
from unittest import mock

from replidict import Options, ReplidictError
from replidict.testing.cluster import free_addresses
from tests.chaos.account import Account
from tests.chaos.power.disk import Cut, Disk, Inode, Operation, Sync, Write
from tests.chaos.power.file_system import Record, recording
from tests.chaos.power.ledger import Acknowledged, Ledger, Phase
from tests.chaos.power.stories import STORIES
from tests.chaos.power.story import Story
from tests.support.storage import directory_in_memory

LARGE_SYNC = "large sync"
LARGE_SYNC_BYTES = 100_000


def describe_points(record: Record) -> Iterator[tuple[int, str]]:
    """Yield each point at which a cut is worthwhile, as the number of events before it, and its description."""
    phase = None
    unsynced_bytes: Counter[Inode] = Counter()
    for point, event in enumerate(record):
        match event:
            case Phase():
                phase = event.name
                yield point + 1, f"{phase}, at the beginning"
            case Acknowledged() if phase:
                yield point + 1, f"{phase}, after an acknowledgement"
            case Write():  # a cut before the next sync may lose any part of it
                unsynced_bytes[event.inode] += len(event.data)
            case Operation():
                what = type(event).__name__.lower()
                if isinstance(event, Sync) and unsynced_bytes.pop(event.inode, 0) > LARGE_SYNC_BYTES:
                    what = LARGE_SYNC
                if phase:
                    path = re.sub(r"[0-9a-f]{6,}|\d+", "#", str(event.path))
                    yield point, f"{phase}, before the {what} of {path}"


def choose_points(record: Record, count: int, where: str, rng: random.Random) -> list[tuple[int, str]]:
    """Choose points whose description matches `where`. Each description gets its turn, so that rare operations are cut
    as often as common ones. A large sync gets three, because it can be torn in so many ways."""
    points = defaultdict(list)
    for point, description in describe_points(record):
        if re.search(where, description):
            points[description].append(point)
    descriptions = [*points] + 2 * [each for each in points if LARGE_SYNC in each]
    rng.shuffle(descriptions)
    return sorted((rng.choice(points[each]), each) for each in islice(cycle(descriptions), count))


def replay(record: Record, points: list[tuple[int, str]]) -> Iterator[tuple[str, Disk, Ledger]]:
    """Yield the description of each point, and the disk and the ledger as they were then."""
    disk = Disk()
    ledger = Ledger()
    done = 0
    for point, description in points:
        for event in record[done:point]:
            if isinstance(event, Operation):
                disk.apply(event)
            else:
                ledger.apply(event)
        done = point
        yield description, disk, ledger


def check_after_reboot(story: Story, ledger: Ledger, rng: random.Random) -> str | None:
    """Return the violation that the story finds on its disks, or None."""
    try:
        with mock.patch("replidict.node.lifecycle.node_runner.boot_id", return_value="after the cut"), closing(story):
            story.check(ledger, rng)
    except (AssertionError, ReplidictError, OSError, ValueError) as error:
        return f"{type(error).__name__}: {error}"
    return None


def run(
    root: Path,
    seed: int,
    cuts: int,
    only: str = "",
    where: str = "",
    durability: Literal["fsync", "process"] = "fsync",
    keep: str = "",
) -> dict[str, Any]:
    """Run the chaos test. The seed chooses the cuts, but the record differs from run to run. Raises `CannotMount`."""
    account = Account()
    rng = random.Random(seed)
    options = Options(durability=durability, log_retain=20, archive_interval=0.1)
    stories = {name: STORIES[name] for name in only.split(",")} if only else STORIES
    cuts_per_weight = cuts / sum(story.weight for story in stories.values())
    made: Counter[str] = Counter()
    for name, story in stories.items():
        addresses = free_addresses(3)
        with recording(root / name) as record:
            story(root / name, addresses, options).play()
        points = choose_points(record, math.ceil(cuts_per_weight * story.weight), where, rng)
        account.say(f"{name}: {len(points)} cuts in {len(record)} events")
        for description, disk, ledger in replay(record, points):
            made[name] += 1
            cut = Cut(rng.choice([0, 0.5, 0.95]), sector_bytes=rng.choice([512, 4096]), seed=rng.randrange(10**6))
            with directory_in_memory() as place:
                disk.save(cut, place / name)
                violation = check_after_reboot(story(place / name, addresses, options), ledger, rng)
            if violation is not None:
                account.violated(f"{name}-{made[name]}: {description}, {cut}: {violation}")
                account.say(account.violations[-1])
                if keep:
                    disk.save(cut, Path(keep, f"{name}-{made[name]}"))
    if not made:
        account.violated(f"there is no point whose description matches {where!r}")
    return account.summary({"seconds": round(account.elapsed, 1), "cuts": made, "failed": len(account.violations)})
