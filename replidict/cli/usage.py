"""The commands that show who uses what: `usage` and `clients`."""

import dataclasses
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import click
from msgspec.structs import asdict

from replidict.api.for_adapters.quotas import fullest_quotas
from replidict.cli.literals import hint_at_prefix, shown, shown_prefix, utf8
from replidict.cli.options import NodeOptions, as_json_option, node_options, with_connector
from replidict.cli.output import NO_ANSWER, Failure, print_json, print_table, size
from replidict.client.rpc import Client, UnreachableError
from replidict.errors import AccessDenied, ReplidictError
from replidict.messages import client_messages as msg
from replidict.status import ProgramInfo, Quota, Usage, busiest_first
from replidict.text import counted, printable, shortened

ROWS_MAX = 40
"""How many prefixes the table has. With more, the largest would scroll off the screen."""


@click.command()
@click.argument("prefix", type=utf8, default="")
@as_json_option
@node_options
def usage(prefix: str, as_json: bool, node: NodeOptions) -> None:
    """Show which prefixes take the most room.

    Like du, this groups the keys under PREFIX by their next "/". The keys without one share a row, which is named
    PREFIX. Sizes are counted as for the dict's limit.
    """
    hint_at_prefix(prefix)
    with node.open_dict() as d:
        groups = d.usage(prefix)
        quotas = fullest_quotas(d, node.timeout)
        if d.status().leader is None:
            click.echo("Hint: this node has no leader now, so these sizes may be out of date", err=True)
    if as_json:
        print_json({"usage": [*map(asdict, groups)]})
    else:
        _print_usage(prefix, groups, quotas)


def _print_usage(prefix: str, groups: Sequence[Usage], quotas: list[Quota]) -> None:
    """Print a table of the first `ROWS_MAX` groups of keys under `prefix`, and one line for the other groups."""
    total = sum(each.used_bytes for each in groups)
    rows = []
    for group in groups[:ROWS_MAX]:
        is_whole = group.prefix != prefix or len(groups) == 1  # the row of `prefix` lacks the keys of the other rows
        name = _prefix_cell(group.prefix) + ("" if is_whole else " (other keys)")
        share = f"{group.used_bytes / total:.0%}"
        rows.append((name, group.keys, size(group.used_bytes), share, _quota_cell(quotas, group.prefix, is_whole)))
    print_table(["prefix", "keys", "size", "share", "quota"], rows)
    if hidden_groups := groups[ROWS_MAX:]:
        keys = sum(each.keys for each in hidden_groups)
        used = sum(each.used_bytes for each in hidden_groups)
        click.echo(
            f"and {len(hidden_groups):,} more, with {counted(keys, 'key')} and {size(used)}: --json lists them all"
        )


def _prefix_cell(prefix: str) -> str:
    return shortened(shown_prefix(prefix), 80)


def _quota_cell(quotas: list[Quota], prefix: str, is_whole: bool) -> str:
    """Return the cell "quota" for the table's row of `prefix`. `is_whole` says whether that row counts all keys with
    the prefix.

    A quota's size is shown only if the quota is for exactly this row. Any other quota is only named, because its size
    would mislead.
    """
    covering = [each for each in quotas if prefix.startswith(each.prefix)]
    if not covering:
        longer_prefixes = [each.prefix for each in quotas if is_whole and each.prefix.startswith(prefix)]
        if len(longer_prefixes) > 1:
            return f"on {len(longer_prefixes):,} longer prefixes"
        return f"on {_prefix_cell(longer_prefixes[0])}" if longer_prefixes else "-"
    quota = max(covering, key=lambda each: len(each.prefix))
    if quota.prefix != prefix or not is_whole:
        return f"under {_prefix_cell(quota.prefix)}"
    return size(quota.max_bytes) + (", evicts" if quota.evict else "")


@click.command()
@as_json_option
@with_connector
def clients(connect: Callable[..., Client], as_json: bool) -> None:
    """List the programs that use the cluster.

    These are the connected and attached programs of all members, with the busiest writer first. Reads and writes count
    from when a program came to its node. Each key of an update is one write. Locks, lease renewals and reads from a
    program's own copy don't count.

    If a member can't be asked, the exit status is 6, and --json has it under "missing". This command needs the
    cluster's secret or a certificate.
    """
    answers = _ask_all_members(connect)
    programs: list[ProgramInfo] = []
    missing = []
    for address, answer in answers.items():
        try:
            programs += answer.result()
        except AccessDenied:
            raise
        except ReplidictError as error:
            missing.append({"node": address, "error": str(error)})
            click.echo(printable(f"Warning: the programs of {address} are missing: {error}", 1000), err=True)
    programs = busiest_first(programs)
    if as_json:
        print_json({"clients": [*map(dataclasses.asdict, programs)], "missing": missing})
    else:
        rows = [(shown(one.name), one.node, one.release, _access_cell(one), one.reads, one.writes) for one in programs]
        print_table(["program", "node", "release", "access", "reads", "writes"], rows)
    if missing:
        raise Failure(f"the list is incomplete, because {counted(len(missing), 'member')} can't be asked", NO_ANSWER)


def _ask_all_members(connect: Callable[..., Client]) -> dict[str, Future[list[ProgramInfo]]]:
    """Ask all members for their programs at once. Returns the finished calls, by address."""
    with connect() as first_client:
        status = first_client.request(msg.GetStatusRequest).status

        def ask(address: str) -> list[ProgramInfo]:
            if address == first_client.node_address:
                return first_client.request(msg.ListProgramsRequest).programs
            with connect(address) as client:
                if client.cluster_id != first_client.cluster_id or client.node_address != address:
                    raise UnreachableError(f"from here, {address} leads to another node")
                return client.request(msg.ListProgramsRequest).programs

        addresses = [first_client.node_address, *status.peers]
        with ThreadPoolExecutor(len(addresses)) as pool:
            return {address: pool.submit(ask, address) for address in addresses}


def _access_cell(program: ProgramInfo) -> str:
    if program.token is not None:
        return f"token {shown(program.token)}"
    return "old secret" if program.old_secret else "full"
