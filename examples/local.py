"""A cluster for trying things out: three nodes in this process. A real cluster has three machines."""

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from tempfile import TemporaryDirectory
from typing import Any

from examples.demo import free_addresses
from replidict import ReplicatedDict

Dict = ReplicatedDict[Any, Any]


@contextmanager
def three_nodes() -> Iterator[list[Dict]]:
    """Open three nodes of one dict, and wait until they are ready. At the end, close them and delete their data."""
    logging.getLogger("replidict").setLevel(logging.ERROR)  # don't warn about nodes that have not started yet
    addresses = free_addresses(3)
    with TemporaryDirectory(prefix="replidict-") as directory, ExitStack() as stack:
        nodes = []
        for address in addresses:
            peers = [each for each in addresses if each != address]
            path = f"{directory}/{address}"
            nodes.append(stack.enter_context(ReplicatedDict[Any, Any](path, address=address, peers=peers)))
        for node in nodes:
            assert node.wait_ready(30)
        yield nodes
