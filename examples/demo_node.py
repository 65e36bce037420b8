"""One node of the demo: a process that opens a `ReplicatedDict` and executes commands from its standard input.

Each command is a line with a JSON list: its name and its arguments. The answer is one line of JSON. You can type
commands:

    $ python -m examples.demo_node data
    ["set", "hello", "distributed"]
    {"result": null}
    ["get", "hello"]
    {"result": "distributed"}

The process exits when its input ends, so no node survives a demo that was killed.
"""

import json
import logging
import sys
import unicodedata
from functools import cache
from typing import Any

from replidict import NotCommitted, OutcomeUnknown, ReplicatedDict, ReplidictError

Dict = ReplicatedDict[str, Any]


def main() -> None:
    path, *addresses = sys.argv[1:]
    address, peers = (addresses[0], addresses[1:]) if addresses else (None, [])
    logging.basicConfig(level=logging.ERROR)  # don't warn about lost peers: the demo kills them
    with ReplicatedDict[str, Any](
        path, address=address, peers=peers, timeout=4
    ) as d:  # a node whose peers are gone exits soon
        for line in sys.stdin:
            try:
                answer = {"result": perform(d, json.loads(line))}
            except (ReplidictError, ValueError) as error:
                answer = {"error": f"{type(error).__name__}: {error}"}
            try:
                print(json.dumps(answer), flush=True)
            except BrokenPipeError:
                break  # the demo has exited


def perform(d: Dict, command: list[Any]) -> Any:
    match command:
        case ["set", key, value]:
            d[key] = value
        case ["get", key]:
            return d.get(key)
        case ["update", entries]:
            update(d, entries)
        case ["catch up", seconds]:
            return d.wait_ready(seconds)
        case ["status"]:
            status = d.status()
            return {"leader": status.leader, "is_leader": status.is_leader, "revision": status.revision}
        case ["compare", others]:
            return compare(d, others | dict(characters()))
        case _:
            raise ValueError(f"unknown command {command!r}")
    return None


def update(d: Dict, entries: dict[str, Any]) -> None:
    """Store all of these at once. Storing them twice changes nothing, so try again after any failure."""
    for attempts_left in (2, 1, 0):
        try:
            d.update(entries)
            return
        except NotCommitted, OutcomeUnknown:
            if not attempts_left:
                raise


def compare(d: Dict, expected: dict[str, Any]) -> dict[str, Any]:
    """Compare this node's copy with the expected entries."""
    found = d.snapshot()
    return {
        "entries": len(found),
        "missing": len(expected.keys() - found.keys()),
        "different": sum(found[key] != expected[key] for key in found.keys() & expected.keys()),
        "unexpected": len(found.keys() - expected.keys()),
        "order": "the same" if list(found) == list(expected) else "another",
    }


@cache
def characters() -> list[tuple[str, dict[str, Any]]]:
    """Return the name and the properties of every named character of Unicode, according to this version of Python."""
    found = []
    for code in range(sys.maxunicode + 1):
        char = chr(code)
        name = unicodedata.name(char, "")
        if name:
            about = {
                "char": char,
                "code": code,
                "category": unicodedata.category(char),
                "bidirectional": unicodedata.bidirectional(char),
                "width": unicodedata.east_asian_width(char),
                "mirrored": unicodedata.mirrored(char) == 1,
                "decomposition": unicodedata.decomposition(char),
                "numeric": unicodedata.numeric(char, None),
            }
            found.append((name, about))
    return found


if __name__ == "__main__":
    main()
