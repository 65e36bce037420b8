"""Copy a diskcache or a shelve into a dict: `python examples/copy_store.py SOURCE DIRECTORY`.

SOURCE is the directory of a `diskcache.Cache`, or the path that was passed to `shelve.open`. DIRECTORY is that of a
node. If a node is running there, from `replidict serve` for instance, the program uses it; otherwise it runs one while
it copies.

Keys that are in the dict already are not changed. So you can interrupt the program, even kill it, and start it again:
it copies what is missing. Times to live are copied, but not diskcache's tags. Entries that replidict can't store, such
as objects of your own classes, are listed at the end, and the exit status is 1.

Both sources contain pickles, so copy only from files that you trust.
"""

from __future__ import annotations

import dbm
import shelve
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/copy_store.py`

from replidict import EncodingError, ReplicatedDict, Transaction

PIECE = 200
"""How many entries one transaction copies."""

Dict = ReplicatedDict[Any, Any]


class Entry(NamedTuple):
    key: Any
    value: Any
    ttl: float | None = None


@click.command(help="Copy a diskcache or a shelve, SOURCE, into the dict of the node in DIRECTORY.")
@click.argument("source", type=click.Path(path_type=Path))
@click.argument("directory", type=click.Path(path_type=Path))
def main(source: Path, directory: Path) -> None:
    total, entries = from_diskcache(source) if (source / "cache.db").exists() else from_shelve(source)
    with ReplicatedDict[Any, Any](directory, share=True) as d:
        copied, refused = copy(entries, total, d)
    click.echo(
        f"{copied:,} of {total:,} entries copied, {total - copied - len(refused):,} were there already or had expired"
    )
    for reason in refused:
        click.echo(f"refused: {reason}", err=True)
    if refused:
        click.echo(f"{len(refused):,} entries can't be kept, and were left out", err=True)
        sys.exit(1)


def from_diskcache(source: Path) -> tuple[int, Iterator[Entry]]:
    """Return the number of entries in a diskcache, and those that have not expired, in its order."""
    import diskcache  # type: ignore[import-untyped]

    def entries() -> Iterator[Entry]:
        with closing(cache):
            for key in cache:
                value, expires = cache.get(key, default=cache, expire_time=True)
                ttl = None if expires is None else expires - time.time()
                if value is not cache and (ttl is None or ttl > 0):
                    yield Entry(key, value, ttl)

    cache = diskcache.Cache(str(source))
    return len(cache), entries()


def from_shelve(source: Path) -> tuple[int, Iterator[Entry]]:
    """Return the number of entries in a shelve, and the entries. If a value can't be unpickled, the exception takes its
    place."""

    def entries() -> Iterator[Entry]:
        with shelf:
            for key in shelf:
                try:
                    yield Entry(key, shelf[key])
                except Exception as error:  # noqa: BLE001 -- unpickling can raise anything
                    yield Entry(key, error)

    try:
        shelf = shelve.open(str(source), "r")  # noqa: S301, SIM115 -- the user trusts this file; `entries` closes it
    except dbm.error as error:
        raise click.BadParameter(f"{source} is neither a diskcache nor a shelve: {error}") from None
    return len(shelf), entries()


def copy(entries: Iterator[Entry], total: int, d: Dict) -> tuple[int, list[str]]:
    """Copy the missing entries, with a progress bar. Returns how many were copied, and why others were refused."""
    copied = 0
    refused = list[str]()
    piece = list[Entry]()
    with click.progressbar(length=total, label="copying", show_pos=True, file=sys.stderr) as bar:
        for number, entry in enumerate(entries, 1):
            if entry.key not in d:
                piece.append(entry)
            if len(piece) == PIECE:
                copied += put(piece, d, refused)
                bar.update(number - bar.pos)
                piece.clear()
        copied += put(piece, d, refused)
        bar.update(total - bar.pos)
    return copied, refused


def put(piece: list[Entry], d: Dict, refused: list[str]) -> int:
    """Store the missing entries of a piece, in one transaction if they fit into one command. Returns how many were
    stored."""
    try:
        return d.transact(put_absent, piece)
    except EncodingError:
        if len(piece) == 1:
            return put_alone(piece[0], d, refused)
    half = len(piece) // 2
    return put(piece[:half], d, refused) + put(piece[half:], d, refused)


def put_absent(t: Transaction[Any, Any], piece: list[Entry]) -> int:
    absent = [entry for entry in piece if entry.key not in t]
    for entry in absent:
        t.set(entry.key, entry.value, ttl=entry.ttl)
    return len(absent)


def put_alone(entry: Entry, d: Dict, refused: list[str]) -> int:
    """Store one entry with a command of its own, which may be larger than a transaction."""
    try:
        return int(d.add(entry.key, entry.value, ttl=entry.ttl))
    except EncodingError as error:
        refused.append(f"{entry.key!r}: {error}")
        return 0


if __name__ == "__main__":
    main()
