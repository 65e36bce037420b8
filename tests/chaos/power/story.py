"""What all stories share: how they open nodes, write to them, and check them after a cut."""

import multiprocessing
import os
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from replidict import Archive, Options, ReplicatedDict, ReplidictError
from tests.chaos.power.ledger import NOTES, Acknowledged, Ledger, Note, Phase, Together, Tried, checksum
from tests.support.clusters import Dict, wait_until

TIMEOUT = 60.0  # seconds for each call
ACT_TIMEOUT = 180.0

type Act = Callable[[], Iterator[str]]
"""A part of a story that has a process of its own. It yields the name of each phase as that begins, and there are no
cuts before the story's first phase. At its end, the process dies without closing anything."""


class Story(ABC):
    """Something that users do with their nodes, and what must hold if the power fails meanwhile."""

    weight = 1
    """How many of the cuts this story gets, relative to the others."""

    def __init__(self, root: Path, addresses: list[str], options: Options) -> None:
        self.root = root
        self.addresses = addresses
        self._options = options
        self._opened = ExitStack()

    @abstractmethod
    def acts(self) -> list[Act]:
        """Return what happens while the file system records."""

    @abstractmethod
    def check(self, ledger: Ledger, rng: random.Random) -> None:
        """Start nodes on what a cut has left in `root`, and fail if a guarantee is broken."""

    # -- nodes --------------------------------------------------------------------------------------------------------

    def arguments(self, number: int) -> dict[str, Any]:
        """Return the arguments with which a node is always opened. By default, it is a single node."""
        return {}

    def path(self, number: int) -> Path:
        return self.root / f"n{number}" / "data"

    def open(self, number: int = 0, **options: Any) -> Dict:
        """Open a node, which `close` closes at the latest."""
        d = ReplicatedDict(
            self.path(number), timeout=TIMEOUT, options=replace(self._options, **options), **self.arguments(number)
        )
        return self._opened.enter_context(d)

    def close(self) -> None:
        self._opened.close()

    # -- before the cut -----------------------------------------------------------------------------------------------

    def play(self) -> None:
        """Run each act in a new process."""
        for act in self.acts():
            process = multiprocessing.get_context("spawn").Process(target=self._play_act, args=(act,))
            process.start()
            try:
                process.join(ACT_TIMEOUT)
                assert process.exitcode == 0, f"{act.__qualname__} has failed or hung without a power cut"
            finally:
                process.kill()
                process.join()

    def _play_act(self, act: Act) -> None:
        self._notes = os.open(self.root / NOTES, os.O_WRONLY | os.O_CREAT)
        for name in act():
            self._note(Phase(name))
        os._exit(0)

    def _note(self, note: Note) -> None:
        os.pwrite(self._notes, msgspec.json.encode(note), 0)

    def write(self, d: Dict, prefix: str, count: int, size: int = 50, threads: int = 1) -> None:
        """Set `count` keys to random values of `size` bytes."""

        def write_one(key: str) -> None:
            value = random.randbytes(size)
            self._note(Tried(key, checksum(value)))
            d[key] = value
            self._note(Acknowledged(key))

        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(write_one, [f"{prefix}/{number}" for number in range(count)]))

    def write_together(self, d: Dict, keys: Iterable[str], ttl: float | None = None) -> None:
        """Set these keys to random values, in one write."""
        values = {key: random.randbytes(50) for key in keys}
        self._note(Together([Tried(key, checksum(value)) for key, value in values.items()]))
        d.set_many(values, ttl=ttl)
        self._note(Together([Acknowledged(key) for key in values]))

    def delete(self, d: Dict, prefix: str) -> None:
        for key in [key for key in d if key.startswith(prefix)]:
            self._note(Tried(key, None))
            del d[key]
            self._note(Acknowledged(key))

    # -- after the cut ------------------------------------------------------------------------------------------------

    def check_nodes(self, ledger: Ledger, *groups: list[int]) -> Dict:
        """Start one group of nodes after the other. Each must have all acknowledged writes before the next one starts.
        At the end, they must accept a write, and agree with each other and their histories. Returns one of them."""
        nodes: dict[int, Dict] = {}
        for group in groups:
            nodes |= {number: self.open(number) for number in group}
            for number in group:
                nodes[number].barrier()
                ledger.check(f"node {number}", nodes[number].snapshot())
        first = nodes[groups[0][0]]
        first["after the cut"] = b""
        for number, d in nodes.items():
            d.barrier()
            assert list(d.items()) == list(first.items()), f"node {number} differs from the others"
            wait_until_archived(d, self.path(number))
        return first


def wait_until_archived(d: Dict, archive: Path) -> None:
    """Wait until an archive, or the history in a node's directory, ends with what `d` holds now."""

    def is_archived() -> bool:
        with suppress(ReplidictError):  # it may have no snapshot yet
            return dict(Archive(archive).at()) == d.snapshot()
        return False

    wait_until(is_archived, f"{archive} has the latest write", TIMEOUT)
