"""The section `replidict:` of patroni.yml, and the environment variables that override it."""

import os
import re
import tempfile
from contextlib import suppress
from typing import Any, Final

import msgspec

from replidict import TLS, Options, StorageError
from replidict.api.for_adapters.settings import OPTION_TYPES, warn_of_missing_unit
from replidict.contrib.opened import open_dict
from replidict.contrib.settings import SecretFiles, argument_of, listed, merged, read_file, settings_of, with_files
from replidict.runtime.error_reports import hiding_credentials

SECTION: Final = "replidict"

ENVIRONMENT_PREFIX: Final = "PATRONI_REPLIDICT_"

_ADDED_BY_PATRONI: Final = ("namespace", "name", "scope", "site", "loop_wait", "patronictl", "ttl", "retry_timeout")
"""Patroni copies these settings from the top level into the section of its store."""

_MEMBER_ONLY: Final = (
    "data_dir", "address", "listen", "peers", "join", "discover", "voter", "voter_count", "zone", "leader_priority",
    "archive",
)  # fmt: skip


class _Certificates(msgspec.Struct, forbid_unknown_fields=True):
    cert: str
    key: str
    ca: str
    names: str | list[str] = []


class Section(msgspec.Struct, forbid_unknown_fields=True):
    """The settings of an embedded member, or of a client. Most are arguments of `ReplicatedDict`."""

    data_dir: str | None = None
    address: str | None = None
    listen: str | None = None
    peers: str | list[str] | None = None
    join: str | None = None
    discover: str | list[str] | None = None
    voter: bool | None = None
    voter_count: int | None = None
    zone: str | None = None
    leader_priority: int | None = None
    archive: str | None = None
    connect: str | list[str] | None = None
    secret: str | list[str] | None = None
    secret_file: str | list[str] | None = None
    token: str | None = None
    token_file: str | None = None
    tls: _Certificates | None = None
    insecure: bool = False
    copy: bool | str | list[str] | None = None
    options: dict[str, Any] = {}
    max_feature_level: int | None = None

    def __repr__(self) -> str:
        return "Section(...)"  # without the credentials

    @classmethod
    @hiding_credentials
    def parse(cls, section: object) -> Section:
        """Convert the section, as Patroni has read it. Raises `ValueError` for an unknown setting or a wrong type. The
        message contains no value, which might be the secret or a token."""
        if isinstance(section, dict):
            section = {name: value for name, value in section.items() if name not in _ADDED_BY_PATRONI}
            section = _read_settings(section)
        try:
            return msgspec.convert(section or {}, cls, strict=False)  # environment variables are strings
        except msgspec.ValidationError as error:
            raise ValueError(f"{error}. The settings are {', '.join(cls.__struct_fields__)}") from None

    def arguments(self, *, patronictl: bool = False) -> dict[str, Any]:
        """Return the arguments for `open_dict`, except `copy`. Raises `ValueError` if the settings don't fit together.

        patronictl always connects. With a member's settings, it tries all the addresses that they name.
        """
        member_settings = {name: getattr(self, name) for name in _MEMBER_ONLY if getattr(self, name) is not None}
        addresses = listed(self.connect)
        if addresses and member_settings and not patronictl:
            raise ValueError(
                f"`connect` is for a client, and `{next(iter(member_settings))}` for a member: remove one of them"
            )
        if patronictl and not addresses:
            for setting in (self.address, self.peers, self.join, self.discover):
                addresses += listed(setting)
        return self._client_arguments(addresses) if addresses else self._member_arguments(member_settings)

    def _client_arguments(self, addresses: list[str]) -> dict[str, Any]:
        for address in addresses:
            if not re.fullmatch(r"\S+:\d{1,5}", address):
                raise ValueError(f"{address!r} is not an address: write it as host:port")
        return {"connect": addresses, **self._common()}

    def _member_arguments(self, member_settings: dict[str, Any]) -> dict[str, Any]:
        if self.token is not None or self.token_file is not None:
            raise ValueError("a token is for a client with `connect`: a member needs `secret_file` or `tls`")
        if not (self.data_dir and self.address):
            raise ValueError("give `data_dir` and `address` to run a member, or `connect` to use other machines")
        if not {"peers", "discover", "join"} & member_settings.keys():
            # Otherwise each machine would create a cluster of its own, and have a primary of its own.
            raise ValueError("a member needs `peers`, `discover` or `join`. For a single machine, write `peers: []`")
        for name in ("peers", "discover"):
            if name in member_settings:
                member_settings[name] = listed(member_settings[name])
        _check_own_port(self.address, member_settings.get("peers", []))
        path = member_settings.pop("data_dir")
        return {"path": path, "share": True, **member_settings, **self._common()}

    @hiding_credentials
    def check(self) -> None:
        """Raise `ValueError` or `SecurityError` if the settings are wrong. Touches neither `data_dir` nor the
        network."""
        arguments = self.arguments()
        if callable(arguments["token"]):
            arguments["token"]()
        if isinstance(arguments["secret"], SecretFiles):
            arguments["secret"].read()
        if "path" in arguments:
            # The constructor checks all its arguments first, and only then finds that a file is not a directory.
            with tempfile.NamedTemporaryFile() as file, suppress(StorageError):
                arguments.update(path=file.name, share=False)
                open_dict(**arguments).close()
        for name in ("cert", "key", "ca") if self.tls else ():
            read_file(getattr(self.tls, name), f"tls.{name}")

    def _common(self) -> dict[str, Any]:
        """Return the arguments that both members and clients take."""
        if unknown := self.options.keys() - OPTION_TYPES.keys():
            raise ValueError(f"`options` has no setting {', '.join(sorted(unknown))}")
        tls = self.tls and TLS(cert=self.tls.cert, key=self.tls.key, ca=self.tls.ca, names=listed(self.tls.names))
        names = "secret", "secret_file", "token", "token_file", "insecure", "max_feature_level"
        for name, value in self.options.items():
            if isinstance(value, int):  # `argument_of` checks only text, and a float may have had a unit in the URL
                warn_of_missing_unit(name, str(value))
        option_values = {name: argument_of(name, value) for name, value in self.options.items()}
        options = msgspec.convert(option_values, Options, strict=False)
        return with_files({name: getattr(self, name) for name in names} | {"tls": tls, "options": options})


def _read_settings(section: dict[str, Any]) -> dict[str, Any]:
    """Check the settings, and add those of a URL in `data_dir`. The URL's fields of `Options` go into `options`."""
    location = section.get("data_dir")
    if not isinstance(location, str | None) or not section.keys() <= {*Section.__struct_fields__}:
        return section  # msgspec reports these mistakes
    settings = settings_of(location, {name: value for name, value in section.items() if name != "data_dir"})
    settings["data_dir"] = settings.pop("path")
    from_url = settings.keys() - section.keys()
    options = {name: settings.pop(name) for name in from_url if name in OPTION_TYPES}
    if options:
        settings["options"] = merged(dict(settings.get("options") or {}), options)
    return settings


def _check_own_port(address: str, peers: list[str]) -> None:
    """Raise `ValueError` if `peers` lists several machines, and this one only with another port. That typo would create
    a cluster with an additional member that never starts."""
    by_host = {peer.rpartition(":")[0]: peer for peer in peers}
    same_host = by_host.get(address.rpartition(":")[0])
    if same_host and address not in peers and len(by_host) > 1:
        raise ValueError(
            f"`peers` has this machine as {same_host}, but `address` is {address}: use the same port in both. If the "
            "machine runs two members, list both in `peers`"
        )


def pop_environment() -> dict[str, Any]:
    """Return the settings that environment variables give. Like Patroni, remove those variables, so that PostgreSQL,
    callbacks and other child processes don't inherit the secret."""
    section: dict[str, Any] = {}
    for variable in [each for each in os.environ if each.startswith(ENVIRONMENT_PREFIX)]:
        name = variable.removeprefix(ENVIRONMENT_PREFIX).lower()
        if value := os.environ.pop(variable):
            group, _, inner = name.partition("_")
            if group in ("tls", "options") and inner:
                section.setdefault(group, {})[inner] = value
            else:
                section[name] = value
    return section
