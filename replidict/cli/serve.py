"""`replidict serve`: runs a node and its HTTP interface.

Rules:

1. The same command line works for every start. If the data directory already contains a node, that node does not
   create or join a cluster again.
2. The HTTP modules are imported only when `serve` runs, so that all other commands work without the extra
   `replidict[serve]`.
"""

import logging
import socket
from collections.abc import Callable, Iterable
from difflib import get_close_matches
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from replidict.addresses import is_same
from replidict.cli.options import PATH, Protection, protected
from replidict.cli.output import Failure
from replidict.errors import ReplidictError
from replidict.options import OPTION_TYPES, VOTER_COUNT, Options, parse_option
from replidict.runtime.files import exists
from replidict.storage.directory import FILE_NAME

logger = logging.getLogger(__name__)


def _option_type(name: str) -> Callable[[object], object]:
    """Return the type of the flag for a field of `Options`."""

    def value(given: object) -> object:
        try:
            return parse_option(name, given) if isinstance(given, str) else given  # only a default is not a str
        except ValueError as error:
            raise click.BadParameter(str(error)) from None

    return value


def _duration_flag(name: str, text: str, shows_default: bool = True) -> Callable[[Callable[..., Any]], Any]:
    """Return the flag for a field of `Options` that is a duration. `text` is its help."""
    return click.option(
        f"--{name.replace('_', '-')}", type=_option_type(name), default=getattr(Options, name),
        show_default=shows_default, metavar="TIME", help=text,
    )  # fmt: skip


@click.command()
@click.option("--id", "name", help="Name in log messages.  [default: host name]")
@click.option("--addr", required=True, metavar="HOST:PORT", help="Address that other nodes connect to.")
@click.option("--listen", metavar="HOST:PORT", help="Address to listen on.  [default: --addr]")
@click.option("--http", required=True, metavar="[HOST]:PORT", help="Address for HTTP.")
@click.option("--data", type=PATH, help="Directory.  [default: ./(ID or node).replidict]")
@click.option("--bootstrap", is_flag=True, help="Create a cluster of one node.")
@click.option("--peer", "peers", multiple=True, metavar="HOST:PORT", help="A member; repeat for each one.")
@click.option("--join", metavar="HOST:PORT", help="Join this member's cluster.")
@click.option(
    "--discover", multiple=True, envvar="REPLIDICT_DISCOVER", metavar="HOST:PORT",
    help="Find the other nodes here; may be repeated.",
)  # fmt: skip
@click.option(
    "--voter-count", type=click.IntRange(1), envvar="REPLIDICT_VOTER_COUNT", metavar="N",
    help=f"Voters with --discover. Default: {VOTER_COUNT}.",
)  # fmt: skip
@click.option("--zone", envvar="REPLIDICT_ZONE", metavar="NAME", help="Zone or rack; votes are spread over them.")
@click.option("--no-vote", is_flag=True, help="With --join or --discover: never vote.")
@click.option(
    "--leader-priority", type=click.IntRange(0), default=1, metavar="N",
    help="Highest leads; 0 hands over. Default: 1.",
)  # fmt: skip
@_duration_flag("heartbeat", "Time between heartbeats.")
@_duration_flag("election_timeout", "Wait before an election.")
@_duration_flag("replace_after", "Wait to replace a voter.")
@_duration_flag("forget_after", "Wait to forget a standby.")
@click.option(
    "--max-dict-bytes", type=_option_type("max_dict_bytes"), envvar="REPLIDICT_MAX_DICT_BYTES", metavar="SIZE",
    help="As 2GiB. Default: by memory.",
)  # fmt: skip
@click.option("--archive", envvar="REPLIDICT_ARCHIVE", metavar="URL", help="Keep a copy in this folder or bucket.")
@_duration_flag("archive_interval", "Time between uploads.")
@_duration_flag("archive_retain", "History to keep.  [default: 7d]", shows_default=False)
@click.option("--option", "assignments", multiple=True, metavar="NAME=VALUE", help="Any of Options; may be repeated.")
@protected
@click.option("--require-encryption", is_flag=True, help="Refuse to run without a secret or TLS.")
@click.option("--http-token-file", type=PATH, help="File with the token for HTTP requests.")
def serve(
    name: str | None,
    addr: str,
    listen: str | None,
    http: str,
    data: Path | None,
    bootstrap: bool,
    peers: tuple[str, ...],
    join: str | None,
    discover: tuple[str, ...],
    voter_count: int | None,
    zone: str | None,
    no_vote: bool,
    leader_priority: int,
    archive: str | None,
    protection: Protection,
    http_token_file: Path | None,
    assignments: tuple[str, ...],
    **option_flags: Any,
) -> None:
    """Run a node, and serve its dict over HTTP."""
    options = _options_of(option_flags, assignments)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    # The default directory is not named after the host, because the host name may change.
    directory = data if data is not None else Path(f"{name or 'node'}.replidict")
    name = name or socket.gethostname()
    creates_cluster = bootstrap or bool(peers)
    joins_cluster = join is not None
    if joins_cluster and creates_cluster:
        raise click.UsageError("--join joins a running cluster, --bootstrap and --peer create a new one: not both")
    if discover and (creates_cluster or joins_cluster):
        raise click.UsageError("--discover finds the other nodes by itself: leave out --bootstrap, --peer and --join")
    if voter_count is not None and not discover:
        raise click.UsageError("--voter-count goes with --discover: without that, it would have no effect")
    if no_vote and not (joins_cluster or discover):
        raise click.UsageError("--no-vote goes with --join or --discover: founders all vote")

    # The arguments with which the node creates or joins its cluster.
    as_founder: dict[str, Any] = {"peers": peers}
    as_joiner: dict[str, Any] = {"join": join, "voter": not no_vote}
    if discover:
        membership = {"discover": ",".join(discover), "voter": not no_vote}
    elif exists(directory / FILE_NAME):
        if creates_cluster or joins_cluster:
            logger.info("%s: %s has a node already", name, directory)
        # An existing node checks that these addresses belong to its own cluster, or takes them as a correction.
        membership = as_joiner if _is_other_node(join, addr) else as_founder
    elif joins_cluster:
        membership = as_joiner
    elif creates_cluster:
        membership = as_founder
    else:
        raise click.UsageError(f"{directory} is new: give --bootstrap, --peer or --join, or --discover")
    try:
        from replidict.http import server
    except ModuleNotFoundError as error:
        advice = "In a clone of replidict, run: pip install '.[serve]'"
        raise Failure(f"serve needs {error.name}, from replidict[serve]. {advice}") from error
    node = {"address": addr, "listen": listen, "leader_priority": leader_priority, **protection, **membership}
    node |= {"voter_count": voter_count, "zone": zone, "archive": archive}
    server.run(name, directory, http, http_token_file, options, node)


def _is_other_node(address: str | None, own_address: str) -> bool:
    try:
        return address is not None and not is_same(address, own_address)
    except ReplidictError:  # an invalid address can't be checked
        return False


def _options_of(flags: dict[str, Any], assignments: Iterable[str]) -> Options:
    """Combine the flags that are named after options with the arguments of `--option`. Raises `click.UsageError` or
    `ValueError` if one is invalid, or if they contradict each other."""
    source_of = click.get_current_context().get_parameter_source
    explicit = {name: value for name, value in flags.items() if source_of(name) is ParameterSource.COMMANDLINE}
    for assignment in assignments:
        try:
            name, value = _parse_assignment(assignment)
        except ValueError as error:
            raise click.UsageError(f"--option {assignment!r}: {error}") from None
        if name in explicit and explicit[name] != value:
            raise click.UsageError(f"{name} is given twice, as {explicit[name]!r} and as {value!r}: leave one out")
        explicit[name] = value
    return Options(**flags | explicit)


def _parse_assignment(assignment: str) -> tuple[str, object]:
    name, _, text = (part.strip() for part in assignment.partition("="))
    name = name.replace("-", "_")
    if not text:
        raise ValueError("write NAME=VALUE, as in lease_reads=true")
    if name not in OPTION_TYPES:
        similar = get_close_matches(name.lower(), OPTION_TYPES, 1)
        advice = f"Did you mean {similar[0]}?" if similar else f"The options are {', '.join(OPTION_TYPES)}"
        raise ValueError(f"there is no such option. {advice}")
    return name, parse_option(name, text)
