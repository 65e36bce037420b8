"""The options that several commands share: `--node`, `--timeout`, and credentials."""

import functools
import math
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NotRequired, TypedDict, override

import click
from click.core import ParameterSource

from replidict.addresses import is_loopback, member_of, split_address
from replidict.cli.output import DENIED, Failure, about_credentials, as_unreachable, note_change, require_stdout
from replidict.client.rpc import Client, first_current
from replidict.messages.client_messages import TIMEOUT_MAX
from replidict.options import OPTION_TYPES, parse_duration, parse_size, warn_of_missing_unit
from replidict.runtime.paths import expand_home
from replidict.security.modes import security_for
from replidict.security.secrets import Secret, read_secret, token_text, why_not_read
from replidict.security.tls import TLS
from replidict.security.tokens import parse_token
lazy from replidict.api.replicated_dict import ReplicatedDict  # most commands start faster without it
lazy from replidict.cli.local_node import LocalNode, load_engine
lazy from replidict.contrib.settings import ADAPTER_SETTINGS, settings_of, with_files


class _Path(click.Path):
    """The path of a file or directory. Rejects an empty path, which would mean the current directory. Expands `~`,
    which a shell leaves alone in `--data=~/app`, and which no shell sees in a service's configuration."""

    @override
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Convert a path as click does, but refuse an empty one, and expand `~`."""
        if not value:
            self.fail("the path is empty: it may be a shell variable that is not set", param, ctx)
        try:
            expanded = expand_home(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        # A `Path` would turn `./-` into `-`, which means standard input.
        return super().convert(os.fspath(expanded) if "~" in str(value) else value, param, ctx)

    @override
    def split_envvar_value(self, rv: str) -> Sequence[str]:
        """An environment variable may list several paths, as `PATH` does, unless it names an existing file."""
        return [rv] if os.path.exists(rv) else super().split_envvar_value(rv)


INPUT_FILE = _Path(exists=True, dir_okay=False, allow_dash=True)
"""The type of an argument that is an existing file, or `-` for standard input."""

PATH = _Path(path_type=Path)
"""The type of every other option and argument that is a path."""


def bytes_of(text: str) -> int:
    """Like `parse_size`, for an option or an argument."""
    try:
        return parse_size(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def words_without_values(command: click.Command, args: Sequence[str]) -> list[str]:
    """Return the options and the arguments of a command line in their order, without the options' values. If there is a
    `--`, it is the last word."""
    options = [each for each in command.params if isinstance(each, click.Option)]
    names_with_value = {name for option in options if not option.is_flag for name in option.opts}
    words = []
    remaining = iter(args)
    for word in remaining:
        name = word.partition("=")[0]
        words.append(name if name in names_with_value else word)
        if word == "--":
            break
        if word in names_with_value:
            next(remaining, None)
    return words


# -- security options -------------------------------------------------------------------------------------------------
#
# Secrets and tokens come from a file or the environment, never from the command line, which all users of the machine
# can see.


class Protection(TypedDict):
    """The credentials that a command was given. The fields correspond to the arguments of `ReplicatedDict` with the
    same names."""

    tls: TLS | None
    secret: Secret | None
    insecure: bool
    token: NotRequired[str]


def protected(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options for credentials to a command. The command receives them as the argument `protection`.

    If the command also has the option `--token-file`, and a token is used, the other credentials are not even read.
    """

    @click.option(
        "--secret-file", "secret_files", type=PATH, multiple=True, envvar="REPLIDICT_SECRET_FILE",
        help="File with the cluster's secret; repeatable.",
    )  # fmt: skip
    @click.option("--cert", type=PATH, envvar="REPLIDICT_CERT", help="TLS certificate to present.")
    @click.option("--cert-key", type=PATH, envvar="REPLIDICT_CERT_KEY", help="Private key of that certificate.")
    @click.option("--ca", type=PATH, envvar="REPLIDICT_CA", help="CA certificate that all nodes trust.")
    @click.option(
        "--cert-name", "names", multiple=True, envvar="REPLIDICT_CERT_NAME", metavar="NAME",
        help="Accept this name instead of a host; repeatable.",
    )  # fmt: skip
    @click.option("--insecure", is_flag=True, help="Allow network traffic without credentials.")
    @functools.wraps(command)
    def wrapped(
        secret_files: tuple[Path, ...],
        cert: Path | None,
        cert_key: Path | None,
        ca: Path | None,
        names: tuple[str, ...],
        insecure: bool,
        **rest: Any,
    ) -> None:
        """Turn the security options into `protection`. The URL's settings come first, then a token, then the rest."""
        url_settings = _url_settings(rest.get("node", ""))
        insecure = insecure or url_settings.get("insecure", False)
        if (url_protection := _protection_in(url_settings)) is not None:
            del rest["token_file"]
            command(protection=url_protection, **rest)
            return
        token = _token_in_use(rest.pop("token_file")) if "token_file" in rest else None
        if token is not None:
            command(protection=Protection(tls=None, secret=None, insecure=False, token=token), **rest)
            return
        tls = _tls_of(cert, cert_key, ca, names)
        secret = _read_secrets(secret_files)
        command(protection=Protection(tls=tls, secret=secret, insecure=insecure), **rest)

    return wrapped


def _protection_in(url: dict[str, Any]) -> Protection | None:
    """Return the credentials in the settings of a URL. They override the environment, but not a flag."""
    source = click.get_current_context().get_parameter_source
    if ParameterSource.COMMANDLINE in map(source, ("secret_files", "cert", "token_file")):
        return None
    if token := url.get("token"):
        return Protection(tls=None, secret=None, insecure=False, token=token() if callable(token) else token)
    if secret := url.get("secret"):
        return Protection(tls=None, secret=secret if isinstance(secret, str) else secret.read(), insecure=False)
    return None


def _read_secrets(files: tuple[Path, ...]) -> Secret | None:
    """Return the secrets from `files` or, if there are none, the one in the environment variable REPLIDICT_SECRET."""
    if files:
        return [_read_secret(file) for file in files]
    value = os.environ.get("REPLIDICT_SECRET")
    return None if value is None else os.fsencode(value)


def _read_secret(file: Path) -> bytes:
    try:
        secret = read_secret(file)
    except OSError as error:
        raise Failure(f"--secret-file: {why_not_read(file, error)}", DENIED) from None
    if not secret:
        raise Failure(f"--secret-file: {file} is empty: it must contain the secret that all nodes share", DENIED)
    return secret


def _token_in_use(file: Path | None) -> str | None:
    """Return the token to use, if any. A flag overrides the environment. If the environment has both a token and other
    credentials, the token is used, because it allows less."""
    source = click.get_current_context().get_parameter_source
    if ParameterSource.COMMANDLINE not in (source("secret_files"), source("cert")):
        return _read_token(file)
    if source("token_file") is ParameterSource.COMMANDLINE:
        raise click.UsageError("give only one of --token-file, --secret-file and --cert")
    return None


def _read_token(file: Path | None) -> str | None:
    """Return the token from `file` or, if that is None, from the environment variable REPLIDICT_TOKEN."""
    if file is None:
        if not (text := os.environ.get("REPLIDICT_TOKEN")):
            return None
        text = token_text(text)
    else:
        try:
            text = token_text(file.read_bytes())
        except OSError as error:
            raise Failure(f"--token-file: {why_not_read(file, error)}", DENIED) from None
    try:
        parse_token(text)
    except ValueError:
        where = file or "REPLIDICT_TOKEN"
        raise Failure(f"{where} must contain one access token, as `replidict token create` prints it", DENIED) from None
    return text


def _tls_of(cert: Path | None, key: Path | None, ca: Path | None, names: tuple[str, ...]) -> TLS | None:
    if cert is None and key is None and ca is None and not names:
        return None
    if cert is None or key is None or ca is None:
        raise click.UsageError("--cert, --cert-key and --ca must be given together")
    return TLS(cert=str(cert), key=str(key), ca=str(ca), names=names)


# -- node options -----------------------------------------------------------------------------------------------------


DEFAULT_NODE = "localhost:9001"


class Seconds(click.FloatRange):
    """An option type for a duration within a range, in seconds or with units. Unlike its base class, it refuses NaN."""

    @override
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, str) and param is not None:
            warn_of_missing_unit(param.name or "", value)
        try:
            seconds: float = super().convert(parse_duration(str(value)), param, ctx)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if math.isnan(seconds):
            self.fail(f"{value} is not a number of seconds", param, ctx)
        return seconds


def _require_stdout_if_asked(_ctx: click.Context, _parameter: click.Parameter, asked: bool) -> bool:
    if asked:
        require_stdout()
    return asked


as_json_option = click.option(
    "--json", "as_json", is_flag=True, callback=_require_stdout_if_asked, help="Print the result as one line of JSON."
)

changes_as_json_option = click.option(
    "--json", "as_json", is_flag=True, callback=_require_stdout_if_asked, help="Print one line of JSON for each change."
)


@dataclass(frozen=True)
class NodeOptions:
    """Which node a command is to use, and how: the values of `--node` and `--timeout`, and the credentials."""

    location: str
    timeout: float
    protection: Protection = field(repr=False)

    def connector(self, *, quiet: bool = False, later: bool = False) -> Callable[..., Client]:
        """Return a function that connects to the node that the user chose, or to the address that it is given.
        `quiet` hides the progress of a node that has to be started. `later` says that the command may connect only
        after a long time."""
        nodes = self._reachable()
        if isinstance(nodes, list):
            return _network_connector(nodes, self.timeout, self.protection)
        if later:
            load_engine()

        def connect(address: str | None = None) -> Client:
            if address is None:
                return nodes.connect(self.timeout, quiet=quiet)
            if address == str(nodes.path):  # a client of the local node has this as its address
                return nodes.reconnect(self.timeout)
            return _network_connector([address], self.timeout, self.protection)()

        return connect

    def open_dict(self, address: str | None = None) -> ReplicatedDict[Any, Any]:
        """Open the dict without a copy, for a command that needs more than single requests. If `address` is given, it
        takes the place of `--node`."""
        nodes = self._reachable() if address is None else [address]
        if not isinstance(nodes, list):
            return nodes.open(self.timeout)
        with as_unreachable(), about_credentials():
            return ReplicatedDict.connect(nodes, timeout=self.timeout, copy=False, **self.protection)

    def _reachable(self) -> list[str] | LocalNode:
        """Like `nodes_of`, but return the address of a local node that can't be reached through its directory."""
        nodes = nodes_of(self.location)
        address = None if isinstance(nodes, list) else nodes.address_to_use(self.timeout, self.protection)
        return nodes if address is None else [address]


def node_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the connection options to a command, which receives them as `node`, a `NodeOptions`."""

    @click.option(
        "--node", envvar="REPLIDICT_NODE", default=DEFAULT_NODE, show_default=True, metavar="NODE",
        help="Addresses, URL or path.",
    )  # fmt: skip
    @click.option(
        "--timeout", type=Seconds(0, TIMEOUT_MAX), default=10.0, show_default=True, metavar="TIME",
        help="Time limit for each reply.",
    )  # fmt: skip
    @protected
    @click.option("--token-file", type=PATH, envvar="REPLIDICT_TOKEN_FILE", help="File with an access token.")
    @functools.wraps(command)
    def wrapped(node: str, timeout: float, protection: Protection, **rest: Any) -> None:
        command(node=NodeOptions(node, timeout, protection), **rest)

    return wrapped


def _url_settings(text: str) -> dict[str, Any]:
    """Return the settings in an adapter's URL, or none for any other text."""
    if not re.match(r"\s*(async\+)?replidict:(?!\d+\s*(,|$))", text, re.IGNORECASE):  # `replidict:9001` is an address
        return {}
    settings = settings_of(text, {}, ADAPTER_SETTINGS)
    return settings | with_files(settings)


def directory_in(text: str) -> str:
    """Return the directory in an adapter's URL. Any other text is returned unchanged."""
    path: str | None = _url_settings(text).get("path", text)
    if path is None:
        raise click.BadParameter("this command reads files, so it needs a URL with a directory, not one with connect=")
    return path


def nodes_of(option: str) -> list[str] | LocalNode:
    """Return the addresses that the value of `--node` names, or its node on this machine."""
    url_settings = _url_settings(option)
    url_path = url_settings.get("path")
    if url_path and url_settings.get("connect"):
        raise click.UsageError("--node: give a URL with either a directory or connect=, not both")
    is_bare_directory = not url_settings and _is_directory(option)
    if url_path or is_bare_directory:
        node_settings = {name: url_settings[name] for name in OPTION_TYPES if name in url_settings}
        return LocalNode(url_path or option, node_settings)
    addresses = url_settings.get("connect", option)
    if "://" in addresses:  # it may contain a password, so it is not repeated
        raise click.UsageError(
            "--node: a URL must begin with replidict://. Or give the host and port of the node itself, not of HTTP"
        )
    listed = [each.strip() for each in addresses.split(",") if each.strip()]
    if not listed:
        return [member_of(addresses)]  # raises the error that says what an address looks like
    return [member_of(each) for each in listed]


def _is_directory(text: str) -> bool:
    """Whether a text is meant as a directory, and not as addresses or as another product's URL."""
    if "/" in text or os.sep in text:
        return "://" not in text
    return ":" not in text and os.path.isdir(text)


def _network_connector(nodes: list[str], timeout: float, protection: Protection) -> Callable[..., Client]:
    """Like `NodeOptions.connector`, for addresses. Each warning of a node is printed only once."""
    exposed = [each for each in nodes if not is_loopback(split_address(each)[0])]
    security = security_for((exposed or nodes)[0], **protection)  # any exposed address needs credentials

    def connect(address: str | None = None) -> Client:
        nonlocal security
        if address is not None and security.tls is not None:
            # Reload the certificates: they may have been replaced during a long `watch`. Don't use
            # `read_certificates`, which requires a node name that a client certificate may lack.
            security = replace(security)
        with about_credentials():
            return first_current(nodes if address is None else [address], security, timeout)

    return connect


def with_connector(command: Callable[..., None]) -> Callable[..., None]:
    """Add the connection options to a command. The command receives a function as its argument `connect`:
    `connect()` connects to the node that the user chose, and `connect(address)` to the node at that address."""

    @node_options
    @functools.wraps(command)
    def wrapped(node: NodeOptions, **rest: Any) -> None:
        command(connect=node.connector(), **rest)

    return wrapped


def with_client(command: Callable[..., None]) -> Callable[..., None]:
    """Like `with_connector`, but the command gets the argument `client`, which is already connected to the node."""

    @with_connector
    @functools.wraps(command)
    def wrapped(connect: Callable[[], Client], **rest: Any) -> None:
        with connect() as client, unknown_if_interrupted(client):
            command(client=client, **rest)

    return wrapped


@contextmanager
def unknown_if_interrupted(client: Client) -> Iterator[None]:
    """A context manager that notes at the end of its block whether the client has sent a write. If it has, Ctrl-C or a
    lost answer gives the exit status `UNKNOWN` (see `note_change`)."""
    try:
        yield
    finally:
        if client.wrote:
            note_change()
