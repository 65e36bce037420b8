"""Reads the JSON exports of etcd and Consul.

etcd and Consul store bytes. They become a str if they are UTF-8, as with `set` and over HTTP.
"""

from collections.abc import Iterator
from typing import Any

import click
import msgspec

from replidict.cli.formats.source import FileEntry, InvalidFile
from replidict.cli.output import hint
from replidict.text import counted, text_or_bytes


class _EtcdEntry(msgspec.Struct):
    key: bytes
    value: bytes = b""  # etcd omits empty fields
    lease: int = 0


class _EtcdRange(msgspec.Struct):
    header: dict[str, Any]
    kvs: list[_EtcdEntry] = []
    more: bool = False
    count: int | None = None


class _ConsulEntry(msgspec.Struct):
    key: str
    value: bytes | None
    flags: int = 0


def is_etcd(value: Any) -> bool:
    """Whether a JSON value is the output of `etcdctl get --write-out json`."""
    if type(value) is not dict or not value.keys() <= set(_EtcdRange.__struct_fields__):
        return False
    header = value.get("header")
    return type(header) is dict and ("cluster_id" in header or "kvs" in value)


def is_consul(value: Any) -> bool:
    """Whether a JSON value is the output of `consul kv export`, or of Consul's HTTP API."""
    first = value[0] if type(value) is list and value else None
    return type(first) is dict and {"key", "flags", "value"} <= {name.lower() for name in first}


def read_etcd(value: Any, leased: str | None, *, detected: bool) -> Iterator[FileEntry]:
    """Read the output of `etcdctl get`. `leased` is the value of `--leased`, and `detected` is false if the user named
    the format. Raises `InvalidFile`."""
    export = _convert(value, _EtcdRange, "etcdctl get --write-out json")
    if export.more or export.count not in (None, len(export.kvs)):
        raise InvalidFile(
            f"this etcd export is incomplete: it has only {counted(len(export.kvs), 'key')}. "
            'Export again without --limit or --count-only. If you removed keys on purpose, remove "count", too'
        )
    if detected and export.kvs and not any(entry.value for entry in export.kvs):
        raise InvalidFile(
            "this etcd export has no values: export again without --keys-only. If all values are empty, pass "
            "--format etcd"
        )
    entries = export.kvs if leased == "keep" else [entry for entry in export.kvs if not entry.lease]
    if left_out := len(export.kvs) - len(entries):
        if leased is None:
            raise InvalidFile(
                f"{counted(left_out, 'key has', 'keys have')} a lease in etcd, but would never expire here: pass "
                "--leased skip to leave such keys out, or --leased keep to store them for good"
            )
        hint(f"keys with a lease are left out: {left_out:,}")
    return (FileEntry(None, text_or_bytes(entry.key), text_or_bytes(entry.value)) for entry in entries)


def read_consul(value: Any) -> Iterator[FileEntry]:
    """Read the output of `consul kv export`. Raises `InvalidFile`."""
    objects = _convert(value, list[dict[str, Any]], "consul kv export")
    lowered = [{name.lower(): field for name, field in each.items()} for each in objects]  # the HTTP API has capitals
    entries = _convert(lowered, list[_ConsulEntry], "consul kv export")
    if flagged := sum(bool(entry.flags) for entry in entries):
        click.echo(f"Warning: Consul's flags are not imported, and are set on {counted(flagged, 'key')}", err=True)
    return (FileEntry(None, entry.key, text_or_bytes(entry.value or b"")) for entry in entries)


def _convert[T](value: Any, kind: type[T], command: str) -> T:
    try:
        return msgspec.convert(value, kind, strict=False)  # etcd's HTTP gateway writes numbers as strings
    except ValueError as error:
        raise InvalidFile(f"this is not what `{command}` writes: {error}") from error
