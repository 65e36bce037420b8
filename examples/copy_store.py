"""Copy a diskcache, a shelve or a sqlitedict into a dict: `python examples/copy_store.py SOURCE DIRECTORY`.

SOURCE is the directory of a `diskcache.Cache`, or the path that was passed to `shelve.open` or `SqliteDict`. DIRECTORY
is that of a node. If a node is running there, from `replidict serve` for instance, the program uses it; otherwise it
runs one while it copies.

Keys that are in the dict already are not changed. So you can interrupt the program, even kill it, and start it again:
it copies what is missing. Times to live are copied, but not diskcache's tags. Entries that replidict can't store, such
as objects of your own classes, are listed at the end, and the exit status is 1.

The source must use its library's default serialization. For a `JSONDisk`, or sqlitedict's `encode` and `encode_key`,
adapt the function that reads it. A `FanoutCache` has a cache in each of its folders: copy them one by one.

All these sources contain pickles, so copy only from files that you trust.
"""

import dbm
import pickle
import sqlite3
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import click
lazy import diskcache  # type: ignore[import-untyped]

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/copy_store.py`

from replidict import EncodingError, ReplicatedDict, Transaction

PIECE = 200
"""How many entries one transaction copies."""

Dict = ReplicatedDict[Any, Any]


class Entry(NamedTuple):
    key: Any
    value: Any
    ttl: float | None = None


@click.command(help="Copy a diskcache, a shelve or a sqlitedict, SOURCE, into the dict of the node in DIRECTORY.")
@click.argument("source", type=click.Path(path_type=Path))
@click.argument("directory", type=click.Path(path_type=Path))
@click.option("--table", help="The sqlitedict's table, if its file has several.")
def main(source: Path, directory: Path, table: str | None) -> None:
    if source.name == "cache.db" and "Cache" in tables_of(source):
        source = source.parent
    if (source / "cache.db").exists():
        total, entries = from_diskcache(source)
    elif set(tables_of(source)) - {"Dict"}:  # from Python 3.13 on, a shelve is a database with that table
        total, entries = from_sqlitedict(source, table)
    else:
        is_part = source.suffix in (".dat", ".dir", ".pag", ".db") and not dbm.whichdb(str(source))
        total, entries = from_shelve(source.with_suffix("") if is_part else source)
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


def tables_of(source: Path) -> list[str]:
    """Return the tables of an SQLite database, or none for any other path."""
    if source.is_file():
        with closing(sqlite3.connect(source)) as db, suppress(sqlite3.DatabaseError):
            return [name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
    return []


def from_diskcache(source: Path) -> tuple[int, Iterator[Entry]]:
    """Return the number of entries in a diskcache, and those that have not expired, in its order."""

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
    """Return the number of entries in a shelve, and the entries."""

    def entries() -> Iterator[Entry]:
        with shelf:
            for key in shelf.keys():  # noqa: SIM118 -- not every kind of dbm file can be iterated
                yield Entry(key.decode() if isinstance(key, bytes) else key, unpickled(shelf[key]))

    try:
        shelf = dbm.open(str(source), "r")  # noqa: SIM115 -- `entries` closes it
    except dbm.error as error:
        raise click.BadParameter(f"{source} is neither a diskcache, a shelve nor a sqlitedict: {error}") from None
    return len(shelf), entries()


def from_sqlitedict(source: Path, table: str | None) -> tuple[int, Iterator[Entry]]:
    """Return the number of entries in a table of sqlitedict, and the entries."""

    def entries() -> Iterator[Entry]:
        with closing(db):
            for key, value in db.execute(f"SELECT key, value FROM {quoted} ORDER BY rowid"):
                yield Entry(key, unpickled(value))

    tables = tables_of(source)
    chosen = [name for name in tables if table in (None, name)]
    if len(chosen) != 1:
        raise click.UsageError(f"pass --table with one of these: {', '.join(tables)}")
    quoted = '"' + chosen[0].replace('"', '""') + '"'
    db = sqlite3.connect(source)
    return db.execute(f"SELECT count(*) FROM {quoted}").fetchone()[0], entries()


def unpickled(data: bytes) -> Any:
    """Return the value of a pickle. If it can't be unpickled, the exception takes its place."""
    try:
        return pickle.loads(data)  # noqa: S301 -- the user trusts this file
    except Exception as error:  # noqa: BLE001 -- unpickling can raise anything
        return error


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
