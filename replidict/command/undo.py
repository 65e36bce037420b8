"""The commands that read an archive: `history`, `revert` and `restore`."""

from __future__ import annotations

import datetime as dt
import re
import warnings
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from replidict.api.archive import Archive, reverting
from replidict.api.internals import core_of
from replidict.api.replicated_dict import ReplicatedDict
from replidict.archive import restoring
from replidict.archive.replay import When
from replidict.archive.sources import backup_at
from replidict.command.disk import check_is_file
from replidict.command.literals import for_scripts, hint_at_prefix, literal_key_option, read, shown, utf8
from replidict.command.lock import connect_without_copy
from replidict.command.options import PATH, Protection, as_json_option, node_options, nodes_of
from replidict.command.output import Failure, print_json, print_result, print_table, progress, shortened, timestamp
from replidict.errors import OutcomeUnknown, ReplidictError
from replidict.machine.codec import DEFAULT_CODEC, decode_key
from replidict.operations.revert import Deviation
from replidict.options import NO_NETWORK, Options
from replidict.runtime.paths import expand_home
from replidict.security import member_of
from replidict.storage import directory

LISTED = 20
"""How many keys of each kind a dry run lists."""

_KEEP_SNAPSHOTS = Options(snapshot_retain=1_000_000)  # the program may keep more than the default

_AGO = re.compile(r"(\d+(?:\.\d+)?) ?([smhd]|(?:sec|second|min|minute|hour|day)s?) ago")
_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}


def _moment(text: str) -> When:
    """The type of `--at`."""
    text = text.strip()
    try:
        if text.isdecimal():
            return int(text)
        if ago := _AGO.fullmatch(text.lower()):
            return dt.datetime.now(dt.UTC) - dt.timedelta(seconds=float(ago[1]) * _SECONDS[ago[2][0]])
        given = dt.datetime.fromisoformat(text)
        return given if given.tzinfo else given.astimezone()
    except (ValueError, OverflowError):
        raise click.BadParameter(
            f"{text!r} is neither a revision, nor a time such as '2026-12-26 14:05' or '10m ago'"
        ) from None


def _location(text: str) -> str:
    if not text:
        raise click.BadParameter("the path is empty: it may be a shell variable that is not set")
    return text


_AT = "A revision, a local time, or such as '10m ago'."


@click.command()
@click.argument("archive", type=_location)
@click.argument("key", type=utf8)
@literal_key_option
@as_json_option
def history(archive: str, key: str, literal_key: bool, as_json: bool) -> None:
    """List the changes to KEY, oldest first.

    ARCHIVE is a node's directory, or what the nodes were given as --archive. Exits with status 1 if it knows nothing
    of the key.
    """
    with progress("Reading") as show, warnings.catch_warnings(record=True) as gaps:
        warnings.simplefilter("always", UserWarning)
        versions = Archive(archive).history(read(key, literal_key), progress=show)
    for gap in gaps:
        click.echo(f"Warning: {gap.message}", err=True)
    if not versions:
        raise Failure(f"the archive has no version of the key {key!r}")
    if as_json:
        for revision, time, kind, value in versions:
            at = None if time is None else time.isoformat()
            print_json({"revision": revision, "time": at, "kind": kind, "value": for_scripts(value)})
        return
    rows = [
        (revision, time and timestamp(time.timestamp()), kind, shortened(shown(value)) if kind == "set" else "")
        for revision, time, kind, value in versions
    ]
    print_table(("revision", "time", "kind", "value"), rows)
    if versions[-1].time is not None or len(versions) > 1:
        click.echo(f"Hint: --at {versions[-1].revision - 1} is the state just before the last change", err=True)


@click.command()
@click.argument("archive", type=_location)
@click.option("--at", "when", type=_moment, metavar="WHEN", required=True, help=_AT)
@click.option("--prefix", type=utf8, metavar="P", help="Only keys with this prefix.  [default: all]")
@click.option("--dry-run", is_flag=True, help="Show what would change, and write nothing.")
@as_json_option
@node_options
def revert(
    archive: str,
    when: When,
    prefix: str | None,
    dry_run: bool,
    as_json: bool,
    node: str,
    timeout: float,
    protection: Protection,
) -> None:
    """Make keys what they were at an earlier time.

    Keys that were added since are deleted. ARCHIVE is a node's directory, a backup, or what the nodes were given as
    --archive. If it is a directory, its node is the default for --node.
    """
    if prefix == "":
        raise click.UsageError(
            "--prefix is empty: it may be a shell variable that is not set. For all keys, leave it out"
        )
    hint_at_prefix(prefix, (prefix or "").rstrip("*") or "no --prefix")
    with _open(archive, node, timeout, protection) as d:
        with progress("Reading") as show:
            past = Archive(archive).at(when, progress=show)
        core = core_of(d if prefix is None else d.sub(prefix))
        plan = reverting(core, past)
        counts = core.run(plan.compare, timeout)
        if isinstance(when, dt.datetime) and past._state.is_at_end and plan.differences:
            raise Failure(
                f"the archive ends at revision {past.revision}, and lacks later writes, which may be older than that "
                f"time. Read the directory of a healthy member, or give --at {past.revision} to go back that far"
            )
        if not dry_run:
            try:
                with progress("Writing") as show:
                    core.run(plan.write, timeout, show)
            except ReplidictError as error:
                for note in getattr(error, "__notes__", ()):
                    click.echo(note, err=True)
                raise
            except KeyboardInterrupt as error:
                raise OutcomeUnknown(
                    "interrupted after some keys may have been reverted. It is safe to revert again"
                ) from error
        elif not as_json:
            _list(plan.differences)
    words = f"{counts.added:,} added, {counts.changed:,} changed, {counts.deleted:,} deleted"
    done = "Would revert" if dry_run else "Reverted"
    result = {"revision": past.revision, **counts._asdict(), "dry_run": dry_run}
    print_result(as_json, result, f"{done} to revision {past.revision}: {words}")


def _open(archive: str, node: str, timeout: float, protection: Protection) -> ReplicatedDict[Any, Any]:
    """Open the dict of `--node` or, if that was not given, of the directory that is the archive."""
    if click.get_current_context().get_parameter_source("node") is ParameterSource.DEFAULT:
        path = expand_home(archive)
        if (address := directory.member_of(path)) == NO_NETWORK:
            try:
                return ReplicatedDict(path, timeout=timeout, options=_KEEP_SNAPSHOTS)
            except directory.InUseError:
                return _attach(path, timeout)
        node = address or node
    return connect_without_copy(nodes_of(node), timeout, protection)


def _attach(path: Path, timeout: float) -> ReplicatedDict[Any, Any]:
    try:
        return ReplicatedDict.attach(path, timeout=timeout, copy=False)
    except ReplidictError as error:
        raise Failure(f"{error}. Or stop the program, and run this command again: the history stays") from error


def _list(differences: list[Deviation]) -> None:
    kinds: dict[str, list[Deviation]] = {"add": [], "change": [], "delete": []}
    for each in differences:
        kinds["add" if each.now is None else "delete" if each.then is None else "change"].append(each)
    for kind, found in kinds.items():
        for each in found[:LISTED]:
            click.echo(f"{kind:<6}  {shown(decode_key(each.key))}")
        if len(found) > LISTED:
            click.echo(f"{kind:<6}  ... and {len(found) - LISTED:,} more")


@click.command()
@click.argument("archive", type=_location)
@click.argument("data", type=PATH)
@click.option("--at", "when", type=_moment, metavar="WHEN", help=_AT)
@click.option("--address", metavar="HOST:PORT", help="Address of the new node.  [default: no network]")
@as_json_option
def restore(archive: str, data: Path, when: When, address: str | None, as_json: bool) -> None:
    """Start a new cluster from a backup or an archive.

    ARCHIVE is a backup, an automatic snapshot, a node's directory, or what the nodes were given as --archive. DATA is
    the directory to create for the first node, which other nodes can then join.
    """
    check_is_file(archive)
    own = NO_NETWORK if address is None else member_of(address)
    with progress("Restoring") as show:
        revision = restoring.restore(archive, data, own, when, DEFAULT_CODEC, show)
    result = {"done": True, "path": str(data), "address": address}
    if when is not None or backup_at(archive) is None:
        click.echo(f"Restored revision {revision}.", err=True)
    print_result(as_json, result, f"{data} is the first node of a new cluster.")
