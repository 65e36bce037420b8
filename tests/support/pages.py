"""Finds the Python examples in pages of the documentation."""

from __future__ import annotations

import re

from examples.demo import free_addresses

BLOCK = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
LOOPBACK = re.compile(r"127\.0\.0\.1:\d+")


def python_blocks(text: str) -> list[tuple[int, str]]:
    """The line number and source of each Python block, with free addresses instead of those on the page."""
    named = sorted(set(LOOPBACK.findall(text)))
    free = dict(zip(named, free_addresses(len(named)), strict=True))
    blocks = []
    for match in BLOCK.finditer(text):
        source = LOOPBACK.sub(lambda address: free[address[0]], match[1])
        blocks.append((text.count("\n", 0, match.start(1)), source))
    return blocks
