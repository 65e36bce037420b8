"""Commands for a live cluster: `status`, `members`, `add`, `remove`, `transfer`, `locks` and `break-lock`."""

import dataclasses
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress

import click

from replidict.addresses import named_among
from replidict.cli.literals import shown, utf8
from replidict.cli.options import as_json_option, unknown_if_interrupted, with_client, with_connector
from replidict.cli.output import (
    Failure,
    describe_content,
    print_fields,
    print_json,
    print_result,
    print_table,
    report_done,
    size,
)
from replidict.client.rpc import Client, UnreachableError
from replidict.errors import ReplidictError
from replidict.messages import client_messages as msg
from replidict.messages.peer_messages import NUMBER_MAX
from replidict.status import Member, Status
from replidict.storage.archive.files import local_time
from replidict.text import counted, noun_for, printable

# -- status -----------------------------------------------------------------------------------------------------------


@click.command()
@as_json_option
@with_client
def status(client: Client, as_json: bool) -> None:
    """Show the status of a node."""
    node = client.request(msg.GetStatusRequest).status
    if as_json:
        print_json(dataclasses.asdict(node))
    else:
        print_fields([*_status_fields(node, client.address)])


def _status_fields(node: Status, asked_address: str) -> Iterator[tuple[str, object]]:
    """Yield the name and the value of each line. A line without a name continues the one above it."""
    yield "node", f"{node.address or asked_address} ({node.node_id})"
    yield "cluster", node.cluster_id or f"none yet: waiting for {node.waiting_for}"
    if node.other_cluster:
        yield "", _describe_other_cluster(node)
    yield "role", node.role
    if node.read_only:
        yield "read-only", node.read_only
    yield "leader", node.leader
    if node.waiting_for and node.cluster_id:
        yield "waiting for", node.waiting_for
    yield "term", node.term
    yield "committed", f"up to log entry {node.commit_index}"
    yield "applied", f"up to log entry {node.applied_index}"
    yield "content", describe_content(node.keys, node.revision)
    if node.max_dict_bytes:
        yield "size", _describe_fullness(node.dict_bytes, node.max_dict_bytes)
    yield from _cluster_fields(node)
    yield from _local_fields(node)


def _cluster_fields(node: Status) -> Iterator[tuple[str, object]]:
    """Like `_status_fields`, for the lines about the other members and the cluster as a whole."""
    peers = [address if address in node.connected else f"{address} (no connection)" for address in node.peers]
    yield "others", ", ".join(peers) or None
    yield "tolerates", _describe_failures(node.failure_tolerance)
    if node.voter_count:
        yield "voter count", node.voter_count
        yield "standbys", ", ".join(node.standbys) or None
    if node.zone:
        yield "zone", printable(node.zone)
    if node.voter_zones:
        yield "voter zones", printable(", ".join(node.voter_zones))
    yield "features", f"level {node.feature_level}"
    if node.level_waits_for:
        yield "", f"not higher yet, because {node.level_waits_for}"
    yield "digest", f"{node.digest} at log entry {node.digest_index}" if node.digest else None
    if node.differing:
        yield "", f"it differs on {counted(node.differing, 'other member')}"


def _local_fields(node: Status) -> Iterator[tuple[str, object]]:
    """Like `_status_fields`, for the lines that concern only this node."""
    yield "used by", ", ".join(f"process {pid}" for pid in node.attached) or None
    yield "log", f"{node.log_entries} {noun_for(node.log_entries, 'entry', 'entries')}, {size(node.log_bytes)}"
    yield "waits", f"{node.disk_wait * 1e3:.1f} ms for its disk, {node.gil_wait * 1e3:.1f} ms for the GIL"
    if node.queued_writes:
        yield "backlog", f"{counted(node.queued_writes, 'write')} waiting to be sent"
    if node.leader_priority != 1:
        yield "priority", node.leader_priority
    if node.room_bytes is not None:
        yield "room", _describe_room(node.room_bytes)
    if node.archive_lag is not None:
        yield "archive", _describe_lag(node.archive_lag)
    if node.certificate_ends:
        yield "certificate", f"expires on {local_time(node.certificate_ends)}"


def _describe_failures(count: int) -> str:
    return counted(count, "failure") if count else "no failure"


def _describe_lag(seconds: float) -> str:
    return f"{seconds:.1f} s behind" if seconds else "up to date"


def _describe_other_cluster(node: Status) -> str:
    return f"a second cluster was found at {printable(', '.join(node.other_cluster))}: see the log of {node.address}"


def _describe_fullness(used: int, limit: int) -> str:
    return f"{size(used)} of at most {size(limit)} ({100 * used // limit}%)"


def _describe_room(count: int) -> str:
    return size(count) if count > 0 else "none: the disk is full. Delete keys, or make room on it"


# -- members ----------------------------------------------------------------------------------------------------------


@click.command()
@as_json_option
@with_client
def members(client: Client, as_json: bool) -> None:
    """List the members and their progress.

    Below the table is the failure tolerance: how many more voters can be lost without stopping writes. It is
    followed by links that are down or slow, a second cluster if one was found, and the leader's automatic changes.
    LAST HEARD starts again at an election, so trust those lines to tell whether a member is up.
    """
    node = client.request(msg.GetStatusRequest).status
    if not node.cluster_id:
        raise Failure(f"{node.address} is not a member yet: it is waiting for {node.waiting_for}")
    answer = client.request(msg.GetMembersRequest)
    if as_json:
        print_json(_members_as_json(node, answer.members))
    else:
        _print_members(node, answer)


def _members_as_json(node: Status, listed_members: Sequence[Member]) -> dict[str, object]:
    result: dict[str, object] = {
        "members": [dataclasses.asdict(member) for member in listed_members],
        "failure_tolerance": node.failure_tolerance,
    }
    if node.other_cluster:
        result["other_cluster"] = node.other_cluster
    if node.member_changes:
        result["member_changes"] = [dataclasses.asdict(change) for change in node.member_changes]
    return result


def _print_members(node: Status, answer: msg.MembersAnswer) -> None:
    listed_members = answer.members
    has_zones = any(member.zone for member in listed_members)
    titles = ["member", "vote", "leads", "on disk up to", "last heard", "round trip", "release"]
    if has_zones:
        titles.append("zone")
    print_table(titles, [_member_row(member, has_zones) for member in listed_members])
    click.echo(f"failure tolerance: {node.failure_tolerance}")
    for member in listed_members:
        for other_address in member.disconnected:
            if member.address < other_address:  # so that each link is named once
                click.echo(f"no connection between {member.address} and {other_address}")
    for address, (seconds, ago) in answer.delays.items():
        click.echo(f"{address} or its link was slow {ago:.0f} s ago: a message went unanswered for {seconds:.1f} s")
    if node.other_cluster:
        click.echo(_describe_other_cluster(node))
    for change in node.member_changes:
        click.echo(f"{local_time(change.at)}  {printable(change.reason)}")


def _member_row(member: Member, with_zone: bool) -> list[object]:
    non_voter = "standby" if member.standby else "learner"
    # Until a member has acknowledged an entry to this leader, its index is 0, and its silence may be older than shown.
    at_least = "" if member.match_index else "at least "
    row: list[object] = [
        member.address,
        "voter" if member.voter else non_voter,
        "leader" if member.is_leader else "",
        member.match_index or None,
        None if member.last_contact is None else f"{at_least}{member.last_contact:.1f} s ago",
        None if member.round_trip is None else f"{member.round_trip * 1e3:.1f} ms",
        member.release,
    ]
    if with_zone:
        row.append(member.zone and printable(member.zone))
    return row


@click.command()
@click.argument("address")
@click.option("--no-vote", is_flag=True, help="Add a read replica, which doesn't vote.")
@as_json_option
@with_client
def add(client: Client, address: str, no_vote: bool, as_json: bool) -> None:
    """Add a node to the cluster before starting it.

    ADDRESS is where the other members will reach the node. Start the node with --peer or --join. It becomes a
    voter once it has caught up.
    """
    client.request(msg.AddPeerRequest, address, voter=not no_vote)
    message = f"{address} is a member: start it with --peer or --join, if it is not running yet."
    print_result(as_json, {"done": True, "address": address}, message)


@click.command()
@click.argument("address")
@click.option("--force", is_flag=True, help="Remove it even if no working majority remains.")
@as_json_option
@with_connector
def remove(connect: Callable[..., Client], address: str, force: bool, as_json: bool) -> None:
    """Remove a member permanently.

    The node at ADDRESS stops by itself; its directory can't be used again.
    """
    with ExitStack() as stack:
        client = stack.enter_context(connect())
        first_node = client.request(msg.GetStatusRequest).status
        # A node that removes itself stops before it can answer, so ask another member.
        if first_node.address is not None and named_among([first_node.address], address) == first_node.address:
            for peer in first_node.connected:
                with suppress(UnreachableError):
                    client = stack.enter_context(connect(peer))
                    break
        stack.enter_context(unknown_if_interrupted(client))
        client.request(msg.RemovePeerRequest, address, force)
    print_result(as_json, {"done": True, "address": address}, f"{address} is no longer a member.")


@click.command()
@click.argument("address", required=False)
@as_json_option
@with_client
def transfer(client: Client, address: str | None, as_json: bool) -> None:
    """Transfer leadership to another voter.

    Without ADDRESS, the voter with the most complete log becomes the leader.
    """
    client.request(msg.TransferRequest, address)
    leader = address
    with suppress(ReplidictError):  # the transfer has succeeded even if this status request fails
        leader = client.request(msg.GetStatusRequest).status.leader or address
    print_result(as_json, {"done": True, "leader": leader}, f"{leader or 'Another voter'} leads now.")


# -- locks ------------------------------------------------------------------------------------------------------------


@click.command()
@as_json_option
@with_client
def locks(client: Client, as_json: bool) -> None:
    """List the locks with their holders and waiters."""
    held_locks = client.request(msg.GetLocksRequest).locks
    with suppress(ReplidictError):  # a hint must not keep anybody from the list
        if client.request(msg.GetStatusRequest).status.leader is None:
            click.echo("Hint: this node has no leader now, so this list may be out of date", err=True)
    if as_json:
        print_json({"locks": [dataclasses.asdict(lock) for lock in held_locks]})
        return
    rows = [
        (shown(lock.name), shown(lock.holder), shown(lock.info), lock.token, local_time(lock.since), lock.waiters)
        for lock in held_locks
    ]
    print_table(["lock", "holder", "says", "token", "since", "waiting"], rows)


@click.command("break-lock")
@click.argument("name", type=utf8)
@click.argument("fencing_token", metavar="TOKEN", type=click.IntRange(0, NUMBER_MAX))
@as_json_option
@with_client
def break_lock(client: Client, name: str, fencing_token: int, as_json: bool) -> None:
    """Take a lock away from its holder.

    TOKEN is the fencing token that `replidict locks` shows. The holder learns that it has lost the lock, and
    its writes with fence= fail. If the lock has changed hands in the meantime, the new holder keeps it, and
    the exit status is 1.
    """
    was_held = client.request(msg.BreakLockRequest, name, fencing_token).held
    report_done(as_json, was_held, f"{name!r} is not held with the token {fencing_token}")
