"""Numbers that are unique in the cluster, at the cost of one write per thousand.

Each process takes a block of numbers with one `increment`, and hands them out from memory. If it dies, the rest of its
block is never used. So the numbers of a process are unique and ascending, but have gaps.
"""

import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/unique_ids.py`

from examples.local import Dict, three_nodes
from replidict import AccessDenied, DictFull, DiskFull, NotCommitted, OutcomeUnknown, RemovedError


def take_block(d: Dict, name: str, size: int) -> range:
    """Return a block of numbers that no other caller gets."""
    while True:
        try:
            end = int(d.increment(name, size))
        except AccessDenied, DictFull, DiskFull, RemovedError:
            raise  # these are `NotCommitted`, too, but a retry doesn't help
        except NotCommitted, OutcomeUnknown:
            time.sleep(0.5)  # then take another block; if this one was taken after all, its numbers are never used
        else:
            return range(end - size, end)


def unique_ids(d: Dict, name: str, block: int = 1000) -> Iterator[int]:
    while True:
        yield from take_block(d, name, block)


def main() -> None:
    with three_nodes() as nodes, ThreadPoolExecutor() as threads:
        taken = threads.map(lambda node: list(islice(unique_ids(node, "invoice"), 2500)), nodes)
        numbers = [number for per_node in taken for number in per_node]
        print(f"{len(numbers)} numbers on {len(nodes)} nodes, {len(set(numbers))} of them different")


if __name__ == "__main__":
    main()
