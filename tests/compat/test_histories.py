"""Founders that lose their directories, beside nodes of releases that keep no roster."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from replidict.version import OLDEST
from tests.compat import old_release
from tests.support.clusters import wait_until
from tests.support.processes import Process, equal_copies, own_addresses, start_all

pytestmark = pytest.mark.exhaustive


@pytest.fixture
def founders(tmp_path: Path) -> Iterator[list[Process]]:
    addresses = own_addresses(3)
    nodes = [
        Process(tmp_path / f"n{number}", address, addresses, timeout=60) for number, address in enumerate(addresses)
    ]
    yield nodes
    for node in nodes:
        node.kill()


def wipe(node: Process) -> None:
    node.kill()
    shutil.rmtree(node.path)


def wait_until_waiting_for(node: Process, why: str) -> None:
    wait_until(lambda: why in (node.status().get("waiting_for") or ""), "it stands aside")


def test_the_oldest_release_keeps_a_wiped_founder_out(founders: list[Process]) -> None:
    """If a node of the oldest release says that it knows another node at a wiped founder's address, that founder waits.
    It continues once it has its directory back."""
    old, intact, wiped = founders
    old.tree = old_release.sources(OLDEST.version)
    start_all(founders)
    old.do("set", "key", "value")
    assert equal_copies(founders) == {"key": "value"}
    wait_until(lambda: len(old.status()["connected"]) == 2, "the old node has met both")
    intact.kill()
    wiped.kill()
    volume = wiped.path.rename(wiped.path.with_name("volume"))
    wiped.start()
    wait_until_waiting_for(wiped, f"{old.address} knows another node at its address")
    wipe(wiped)
    volume.rename(wiped.path)
    start_all([old, wiped])
    assert equal_copies([old, wiped]) == {"key": "value"}


def test_a_second_history_stands_aside_for_an_origin_without_a_roster(founders: list[Process]) -> None:
    """If two wiped founders have begun a second history, they notice that a returning node of release 0.8.0 has another
    one, and wait. That node keeps its data."""
    old, *wiped = founders
    old.tree = old_release.sources("0.8.0")
    start_all(founders)
    old.do("set", "key", "first")
    assert equal_copies(founders) == {"key": "first"}
    wait_until(lambda: len(old.status()["connected"]) == 2, "the old node has met both")
    old.close()
    for node in wiped:
        wipe(node)
    start_all(wiped)
    wiped[0].do("set", "key", "second")
    old.start()
    for node in wiped:
        wait_until_waiting_for(node, f"{old.address} has another history")
    assert old.snapshot() == {"key": "first"}
