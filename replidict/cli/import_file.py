"""The command `import`. It reads and checks the whole file before it writes the first key."""

import io
import os
import sqlite3
import sys
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, Literal

import click
import msgspec

from replidict.cli.formats.detection import FORMATS, Reading, read_entries
from replidict.cli.formats.input_limits import check_size, encode_within, long_ints, longest_entry
from replidict.cli.formats.source import FileEntry, InvalidFile, read_chunks
from replidict.cli.formats.sqlite_tables import is_database, open_table
from replidict.cli.literals import utf8
from replidict.cli.options import INPUT_FILE, NodeOptions, as_json_option, node_options, unknown_if_interrupted
from replidict.cli.output import Failure, hint, print_result, progress
from replidict.cli.quota import reporting_evictions
from replidict.client.rpc import Client
from replidict.errors import DictFull, DiskFull, EncodingError, OutcomeUnknown, ReplidictError
from replidict.fsm.access.work import weight_of
from replidict.fsm.queues import is_numbered
from replidict.fsm.values.codec import decode, encode_key
from replidict.fsm.values.equality import canonical_key
from replidict.messages import client_messages as msg
from replidict.runtime.wall_times import is_unset
from replidict.text import brief, counted, printable

ROWS = 1000
"""How many entries to check between two updates of the progress bar."""
BATCH = 2000
"""The maximum number of entries in one command. Larger commands would delay other clients' writes."""

BATCH_BYTES = 256 * 1024
"""The maximum number of bytes in one command."""


class Checked:
    """Entries that are ready to be written, in order. If there are many, they spill to a temporary file."""

    def __init__(self, *, count_downtime: bool = True) -> None:
        """With `count_downtime`, the time since the export is taken off each ttl and each job's delay."""
        # If the name is empty, SQLite creates a private temporary file, and deletes it when the connection is closed.
        self._db = sqlite3.connect("", isolation_level=None)
        self._db.execute("PRAGMA journal_mode = OFF")
        self._db.execute(
            "CREATE TABLE entry(line INT, hash INT, key BLOB, value BLOB, ttl REAL, numbered, job, wall, exported_at)"
        )
        self._count_downtime = count_downtime
        self.count = 0
        self.expired = 0
        """How many entries were left out, because their ttl has run out since the export."""

    def close(self) -> None:
        """Remove the temporary file."""
        self._db.close()

    def add(self, entries: Iterator[FileEntry], prefix: str, limits: msg.LimitsAnswer) -> Iterator[None]:
        """Add all entries, prepending `prefix` to their keys. Yields periodically, so that the caller can show
        progress. Raises `InvalidFile`."""
        self._db.execute("BEGIN")
        for entry in entries:
            key, value = _encode_entry(entry, prefix, limits)
            if entry.ttl is not None and entry.ttl <= self._seconds_since(entry.exported_at):
                self.expired += 1
                continue
            canonical = canonical_key(key)
            job = entry.job and msgspec.msgpack.encode(entry.job)
            row = (entry.line, hash(canonical), key, value, entry.ttl, is_numbered(canonical), job, entry.wall_ms)
            self._db.execute("INSERT INTO entry VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", (*row, entry.exported_at))
            self.count += 1
            if self.count % ROWS == 0:
                yield
        self._db.execute("COMMIT")
        self._refuse_repeated()

    def _seconds_since(self, exported_at: float | None) -> float:
        """Return how long ago an entry was exported, or 0 if that is unknown or doesn't count."""
        if exported_at is None or not self._count_downtime:
            return 0.0
        now = time.time()
        return 0.0 if is_unset(exported_at, now) else max(now - exported_at, 0.0)

    def _refuse_repeated(self) -> None:
        """Raise `InvalidFile` if a key occurs twice."""
        repeated_hashes = "SELECT hash FROM entry GROUP BY hash HAVING count(*) > 1"
        first_lines: dict[Hashable, int | None] = {}
        for line, key in self._db.execute(
            f"SELECT line, key FROM entry WHERE hash IN ({repeated_hashes}) ORDER BY rowid"
        ):
            canonical = canonical_key(key)
            if canonical in first_lines:
                first = first_lines[canonical]
                where = "" if first is None else f", first used on line {first:,}"
                raise InvalidFile(f"duplicate key {brief(decode(key))}{where}", line)
            first_lines[canonical] = line

    def has_key_under(self, prefix: str) -> bool:
        """Whether any key begins with this prefix."""
        keys = (canonical_key(key) for (key,) in self._db.execute("SELECT key FROM entry"))
        return any(type(key) is str and key.startswith(prefix) for key in keys)

    def batches(self, *, numbered: bool = False, has_token: bool = False) -> Iterator[list[msg.EncodedEntry]]:
        """Yield the entries in batches, one per command. If `numbered` is true, yield only entries that may belong
        to a stream or a queue. With a token, some keys count as several."""
        batch: list[msg.EncodedEntry] = []
        batch_bytes = 0
        batch_weight = 0
        for entry in self._entries(numbered):
            entry_bytes = entry.size
            weight = weight_of(entry.key) if has_token else 1
            if batch and (batch_weight + weight > BATCH or batch_bytes + entry_bytes > BATCH_BYTES):
                yield batch
                batch = []
                batch_bytes = 0
                batch_weight = 0
            batch.append(entry)
            batch_bytes += entry_bytes
            batch_weight += weight
        if batch:
            yield batch

    def _entries(self, only_numbered: bool) -> Iterator[msg.EncodedEntry]:
        """Yield the entries for `batches`, with the time since the export taken off their ttls and delays."""
        where = "WHERE numbered" if only_numbered else ""
        rows = self._db.execute(f"SELECT key, value, ttl, job, wall, exported_at FROM entry {where} ORDER BY rowid")
        for key, value, ttl, encoded_job, wall_ms, exported_at in rows:
            elapsed_seconds = self._seconds_since(exported_at)
            if ttl is not None:
                until_deadline = wall_ms / 1000 - time.time() if wall_ms else ttl
                ttl = max(min(ttl - elapsed_seconds, until_deadline), 0.001)  # a ttl must be positive
            job = encoded_job and msgspec.msgpack.decode(encoded_job, type=msg.JobDetails)
            if job and elapsed_seconds:
                job = msgspec.structs.replace(job, delay=max(job.delay - elapsed_seconds, 0.0))
            yield msg.EncodedEntry(key, value, ttl, job, wall_ms)


def _encode_entry(entry: FileEntry, prefix: str, limits: msg.LimitsAnswer) -> tuple[bytes, bytes]:
    """Encode a key and its value. Raises `InvalidFile` if the node could not store them."""
    if prefix and type(entry.key) is not str:
        raise InvalidFile(f"the key {brief(entry.key)} is not a str, so it can't have a prefix", entry.line)
    key = prefix + entry.key if prefix else entry.key
    try:
        return check_size("key", encode_key(key), limits.key_bytes), encode_within(entry.value, limits.value_bytes)
    except EncodingError as error:
        raise InvalidFile(f"{brief(key)}: {error}", entry.line) from error


def _check_encoding(name: str) -> str:
    try:
        io.TextIOWrapper(io.BytesIO(), name)  # unlike `codecs.lookup`, this refuses codecs such as base64
    except LookupError, ValueError:
        raise click.BadParameter(f"{brief(name)} is not a known encoding: try cp1252, cp1250 or shift_jis") from None
    return name


@click.command("import")
@click.argument("file", type=INPUT_FILE)
@click.option("--prefix", type=utf8, default="", metavar="P", help="Add this prefix to each key.")
@click.option(
    "--format", "file_format", type=click.Choice(FORMATS), metavar="NAME",
    help="json, csv, toml, env, etcd or consul.  [default: suffix]",
)  # fmt: skip
@click.option("--key", type=utf8, metavar="COLUMN", help="The keys' column in CSV, TSV or JSON records.")
@click.option("--table", type=utf8, metavar="NAME", help="Read this table of a SQLite file.")
@click.option(
    "--encoding", type=_check_encoding, metavar="NAME", help="The file's encoding, such as cp1252, if not Unicode."
)
@click.option(
    "--leased", type=click.Choice(["keep", "skip"]), metavar="keep|skip",
    help="What to do with keys that have a lease in etcd.",
)  # fmt: skip
@click.option("--no-count-downtime", is_flag=True, help="Count each TTL from now, not from the export.")
@as_json_option
@node_options
def import_file(
    file: str,
    prefix: str,
    file_format: str | None,
    key: str | None,
    table: str | None,
    encoding: str | None,
    leased: Literal["keep", "skip"] | None,
    no_count_downtime: bool,
    as_json: bool,
    node: NodeOptions,
) -> None:
    """Import an export, a table, a settings file, etcd or Consul. FILE may be - for standard input.
    It is checked whole, and then overwrites existing keys.
    """
    name = "standard input" if file == "-" else printable(click.format_filename(file), 4096)
    if file == "-" and sys.stdin is None:
        raise click.UsageError("standard input is closed: give a file")
    if table is not None and file == "-":
        raise click.UsageError("--table can't read standard input: give the database's file")
    is_table = table is not None or (file != "-" and is_database(Path(file)))
    if is_table and (file_format or encoding or leased):
        raise click.UsageError("--format, --encoding and --leased are for text files, not for SQLite: leave them out")
    connect = node.connector()
    with connect() as client:
        limits = client.request(msg.GetLimitsRequest)
    with closing(Checked(count_downtime=not no_count_downtime)) as checked:
        try:
            if is_table:
                with open_table(Path(file), table, key) as source, long_ints():
                    _check_file(checked.add(source.entries(text_keys=bool(prefix)), prefix, limits), source.done)
            else:
                with click.open_file(file, "rb") as stream, long_ints():
                    how = Reading(file, file_format, key, text_keys=bool(prefix), leased=leased)
                    entries = read_entries(read_chunks(stream, encoding), longest_entry(limits), how)
                    _check_file(checked.add(entries, prefix, limits), _position_in(stream))
        except MemoryError as error:
            raise Failure(f"{name}: not enough memory to read it: split it. Nothing was changed") from error
        except InvalidFile as error:
            raise Failure(f"{name}: {error}. Nothing was changed") from error
        except sqlite3.Error as error:
            raise Failure(f"{name}: can't check it in TMPDIR: {error}. Nothing was changed") from error
        except OSError as error:
            why = error.strerror or error
            raise Failure(f"{name}: can't read it, or check it in TMPDIR: {why}. Nothing was changed") from error
        with connect() as client, unknown_if_interrupted(client):
            _check_on_node(client, checked)
            with node.open_dict() as d, reporting_evictions(d, "import", checked.has_key_under, node.timeout):
                revision = _write_entries(client, checked)
            if checked.expired:
                hint(
                    f"{counted(checked.expired, 'key has', 'keys have')} expired since the export. To import such "
                    "keys with the ttl that they had then, repeat this with --no-count-downtime. An entry with "
                    "expires_at_ms still ends at that time"
                )
            result: dict[str, object] = {"keys": checked.count, "expired": checked.expired, "revision": revision}
            print_result(as_json, result, f"{name}: {counted(checked.count, 'key')}, revision {revision}")


def _position_in(file: IO[bytes]) -> Callable[[], float] | None:
    """Return a function that tells what fraction of a file has been read, or None if its size is unknown."""
    with suppress(OSError):  # raised if the stream has no file descriptor
        if size := os.fstat(file.fileno()).st_size:  # 0 for a pipe
            return lambda: file.tell() / size
    return None


def _check_file(steps: Iterator[None], done: Callable[[], float] | None) -> None:
    """Run `Checked.add`, and show its progress if that is known. Raises `InvalidFile` if something is wrong with the
    file, or `sqlite3.Error` if the entries can't be stored in a temporary file."""
    with progress("Checking", hidden=done is None) as show:
        for _ in steps:
            if done is not None:
                show(done())
        show(1)


def _check_on_node(client: Client, checked: Checked) -> None:
    """Before anything is written, let the node check the token's rights, and the entries of streams and queues."""
    if client.has_token:
        for batch in checked.batches():
            keys = [msg.EncodedEntry(entry.key, None) for entry in batch]
            client.request(msg.CheckAccessRequest, msg.encode_entries(keys))
    for batch in checked.batches(numbered=True):
        client.request(msg.CheckEntriesRequest, msg.encode_entries(batch))


def _write_entries(client: Client, checked: Checked) -> int:
    """Write all entries, and return the revision of the last write. If a write fails, the error says how many entries
    were written before it."""
    revision = 0
    written = 0
    try:
        with progress("Writing") as show:
            for batch in checked.batches(has_token=client.has_token):
                data = msg.encode_entries(batch)
                revision = client.request(msg.SetManyRequest, data).revision
                written += len(batch)
                show(written / checked.count)
    except (ReplidictError, KeyboardInterrupt) as error:
        was_interrupted_after_sending = isinstance(error, KeyboardInterrupt) and client.wrote
        is_unknown = was_interrupted_after_sending or isinstance(error, OutcomeUnknown)
        if not written and not is_unknown:  # nothing has changed, so the error needs no addition
            raise
        error_type = type(error) if isinstance(error, DictFull | DiskFull) else OutcomeUnknown
        how_many_more = "perhaps some" if is_unknown else "none"
        why = str(error) or "interrupted"
        raise error_type(
            f"{written:,} of {counted(checked.count, 'key is', 'keys are')} written, and {how_many_more} of the "
            f"others: {why}. It is safe to import the file again"
        ) from error
    return revision
