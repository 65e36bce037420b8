"""Finds the Python examples in pages of the documentation."""

import re
from typing import NamedTuple

from examples.demo import free_addresses

BLOCK = re.compile(r'^```python\n(.*?)^```$(?:\n\n```text title="Output"\n(.*?)^```$)?', re.DOTALL | re.MULTILINE)
LOOPBACK = re.compile(r"127\.0\.0\.1:\d+")


class Block(NamedTuple):
    """A Python example. `output` is what the page says that it prints, or None if the page doesn't say."""

    line: int
    source: str
    output: str | None


def python_blocks(text: str) -> list[Block]:
    """Return the Python examples of a page, with free addresses instead of those on the page."""
    named = sorted(set(LOOPBACK.findall(text)))
    free = dict(zip(named, free_addresses(len(named)), strict=True))
    text = LOOPBACK.sub(lambda address: free[address[0]], text)
    return [Block(text.count("\n", 0, match.start(1)), match[1], match[2]) for match in BLOCK.finditer(text)]
