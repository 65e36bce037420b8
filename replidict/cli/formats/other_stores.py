"""Reads the JSON exports of etcd and Consul, and recognizes those of other stores.

etcd and Consul store bytes. They become a str if they are UTF-8, as with `set` and over HTTP.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, TypeVar

import click
import msgspec

from replidict.cli.formats.source import FileEntry, InvalidFile
from replidict.text import counted, text_or_bytes

T = TypeVar("T")

_ENVELOPES = {
    "the output of Vault": {"request_id", "lease_id", "lease_duration", "data"},
    "a Kubernetes object": {"apiVersion", "kind", "metadata", "data"},
    "a DynamoDB scan": {"Items", "Count", "ScannedCount"},
    "the output of AWS Secrets Manager": {"ARN", "Name", "SecretString"},
    "a CouchDB view": {"total_rows", "rows"},
    "a Redis dump": {"db", "key", "type", "value"},
}
"""Exports that are not supported, and the members by which they are recognized."""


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


def refuse_envelope(value: Any, line: int) -> None:
    """Raise `InvalidFile` if a JSON value is the export of a store that is not supported."""
    if type(value) is not dict:
        return
    formats = [name for name, members in _ENVELOPES.items() if members <= value.keys()]
    match value:
        case {"Parameters": [{"Name": _, "Value": _}, *_]} | {"Parameter": {"Name": _, "Value": _}}:
            formats.append("the output of AWS Parameter Store")
        case {"action": "get", "node": dict()}:
            formats.append("the output of etcd's v2 API")
    if formats:
        raise InvalidFile(
            f"this is {formats[0]}: extract the keys and values into one JSON object, for instance with jq. To store "
            "its top-level members as keys, pass --format json",
            line,
        )


def read_etcd(value: Any, *, detected: bool) -> Iterator[FileEntry]:
    """Read the output of `etcdctl get`. `detected` is false if the user named the format. Raises `InvalidFile`."""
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
    if leased := sum(bool(entry.lease) for entry in export.kvs):
        click.echo(f"Warning: etcd's leases are not imported, so {counted(leased, 'key')} will not expire", err=True)
    return (FileEntry(None, text_or_bytes(entry.key), text_or_bytes(entry.value)) for entry in export.kvs)


def read_consul(value: Any) -> Iterator[FileEntry]:
    """Read the output of `consul kv export`. Raises `InvalidFile`."""
    objects = _convert(value, list[dict[str, Any]], "consul kv export")
    lowered = [{name.lower(): field for name, field in each.items()} for each in objects]  # the HTTP API has capitals
    entries = _convert(lowered, list[_ConsulEntry], "consul kv export")
    if flagged := sum(bool(entry.flags) for entry in entries):
        click.echo(f"Warning: Consul's flags are not imported, and are set on {counted(flagged, 'key')}", err=True)
    return (FileEntry(None, entry.key, text_or_bytes(entry.value or b"")) for entry in entries)


def _convert(value: Any, kind: type[T], command: str) -> T:
    try:
        return msgspec.convert(value, kind, strict=False)  # etcd's HTTP gateway writes numbers as strings
    except ValueError as error:
        raise InvalidFile(f"this is not what `{command}` writes: {error}") from error
