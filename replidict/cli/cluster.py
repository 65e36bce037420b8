"""Commands for a live cluster: `status`, `members`, `add`, `remove`, `transfer`, `locks`, `break-lock`, `bench`."""

from __future__ import annotations

import dataclasses
import secrets
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import repeat
from typing import NamedTuple

import click

from replidict.cli.literals import shown, utf8
from replidict.cli.options import (
    Seconds,
    as_json_option,
    hint_without_leader,
    unknown_if_interrupted,
    with_client,
    with_connector,
)
from replidict.cli.output import (
    Failure,
    describe_content,
    print_fields,
    print_json,
    print_result,
    print_table,
    progress,
    size,
)
from replidict.client.rpc import Client, UnreachableError
from replidict.errors import ReplidictError, counted, noun_for, printable
from replidict.fsm.values.codec import encode, encode_key
from replidict.messages import client_messages as msg
from replidict.messages.peer_messages import NUMBER_MAX
from replidict.options import MiB
from replidict.security import named_among
from replidict.status import Member, Status
from replidict.storage.archive.files import local_time

# -- status -----------------------------------------------------------------------------------------------------------
#
# `replidict status`: shows the status of one node.


@click.command()
@as_json_option
@with_client
def status(client: Client, as_json: bool) -> None:
    """Show the status of a node."""
    found = client.request(msg.GetStatusRequest).status
    if as_json:
        print_json(dataclasses.asdict(found))
        return
    connected = [address if address in found.connected else f"{address} (no connection)" for address in found.peers]
    print_fields([
        ("node", f"{found.address or client.address} ({found.node_id})"),
        ("cluster", found.cluster_id or f"none yet: waiting for {found.waiting_for}"),
        *([("", _other_cluster(found))] if found.other_cluster else []),
        ("role", found.role),
        *([("read-only", found.read_only)] if found.read_only else []),
        ("leader", found.leader),
        *([("waiting for", found.waiting_for)] if found.waiting_for and found.cluster_id else []),
        ("term", found.term),
        ("committed", f"up to log entry {found.commit_index}"),
        ("applied", f"up to log entry {found.applied_index}"),
        ("content", describe_content(found.keys, found.revision)),
        *([("size", _fullness(found.dict_bytes, found.max_dict_bytes))] if found.max_dict_bytes else []),
        ("others", ", ".join(connected) or None),
        ("tolerates", _failures(found.failure_tolerance)),
        *([("voter count", found.voter_count)] if found.voter_count else []),
        *([("standbys", ", ".join(found.standbys) or None)] if found.voter_count else []),
        *([("zone", printable(found.zone))] if found.zone else []),
        *([("voter zones", printable(", ".join(found.voter_zones)))] if found.voter_zones else []),
        ("features", f"level {found.feature_level}"),
        *([("", f"not higher yet, because {found.level_waits_for}")] if found.level_waits_for else []),
        ("digest", f"{found.digest} at log entry {found.digest_index}" if found.digest else None),
        *([("", f"it differs on {counted(found.differing, 'other member')}")] if found.differing else []),
        ("used by", ", ".join(f"process {pid}" for pid in found.attached) or None),
        ("log", f"{found.log_entries} {noun_for(found.log_entries, 'entry', 'entries')}, {size(found.log_bytes)}"),
        ("waits", f"{found.disk_wait * 1e3:.1f} ms for its disk, {found.gil_wait * 1e3:.1f} ms for the GIL"),
        *([("backlog", f"{counted(found.queued_writes, 'write')} waiting to be sent")] if found.queued_writes else []),
        *([("priority", found.leader_priority)] if found.leader_priority != 1 else []),
        *([("room", _room(found.room_bytes))] if found.room_bytes is not None else []),
        *([("archive", _lag(found.archive_lag))] if found.archive_lag is not None else []),
        *([("certificate", f"expires on {local_time(found.certificate_ends)}")] if found.certificate_ends else []),
    ])  # fmt: skip


def _failures(count: int) -> str:
    return counted(count, "failure") if count else "no failure"


def _lag(seconds: float) -> str:
    return f"{seconds:.1f} s behind" if seconds else "up to date"


def _other_cluster(found: Status) -> str:
    return f"a second cluster was found at {printable(', '.join(found.other_cluster))}: see the log of {found.address}"


def _fullness(used: int, limit: int) -> str:
    return f"{size(used)} of at most {size(limit)} ({100 * used // limit}%)"


def _room(count: int) -> str:
    return size(count) if count > 0 else "none: the disk is full. Delete keys, or make room on it"


# -- members ----------------------------------------------------------------------------------------------------------
#
# Commands for the members of a cluster: `members`, `add`, `remove`, `transfer`.


@click.command()
@as_json_option
@with_client
def members(client: Client, as_json: bool) -> None:
    """List the members and their progress.

    Below the table is the failure tolerance: how many more voters can be lost without stopping writes. It is
    followed by links that are down or slow, a second cluster if one was found, and the leader's automatic changes.
    """
    node = client.request(msg.GetStatusRequest).status
    if not node.cluster_id:
        raise Failure(f"{node.address} is not a member yet: it is waiting for {node.waiting_for}")
    answer = client.request(msg.GetMembersRequest)
    found = answer.members
    changes = node.member_changes
    if as_json:
        print_json({
            "members": [dataclasses.asdict(member) for member in found],
            "failure_tolerance": node.failure_tolerance,
            **({"other_cluster": node.other_cluster} if node.other_cluster else {}),
            **({"member_changes": [dataclasses.asdict(change) for change in changes]} if changes else {}),
        })  # fmt: skip
        return
    has_zones = any(member.zone for member in found)
    titles = ["member", "vote", "leads", "on disk up to", "last heard", "round trip", "release"]
    if has_zones:
        titles.append("zone")
    print_table(titles, [_member_row(member, has_zones) for member in found])
    click.echo(f"failure tolerance: {node.failure_tolerance}")
    for member in found:
        for other in member.disconnected:
            if member.address < other:
                click.echo(f"no connection between {member.address} and {other}")
    for address, (seconds, ago) in answer.delays.items():
        click.echo(f"{address} or its link was slow {ago:.0f} s ago: a message went unanswered for {seconds:.1f} s")
    if node.other_cluster:
        click.echo(_other_cluster(node))
    for change in changes:
        click.echo(f"{local_time(change.at)}  {printable(change.reason)}")


def _member_row(member: Member, with_zone: bool) -> list[object]:
    non_voter = "standby" if member.standby else "learner"
    row: list[object] = [
        member.address,
        "voter" if member.voter else non_voter,
        "leader" if member.is_leader else "",
        member.match_index,
        None if member.last_contact is None else f"{member.last_contact:.1f} s ago",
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

    ADDRESS is where the other members will reach the node. Start the node with --join. It becomes a voter
    once it has caught up.
    """
    client.request(msg.AddPeerRequest, address, not no_vote)
    words = f"{address} is a member: start it with --join, if it is not running yet."
    print_result(as_json, {"done": True, "address": address}, words)


@click.command()
@click.argument("address")
@click.option("--force", is_flag=True, help="Remove it even if no working majority remains.")
@as_json_option
@with_connector
def remove(connect: Callable[..., Client], address: str, force: bool, as_json: bool) -> None:
    """Remove a member permanently.

    The node at ADDRESS stops by itself; its directory can't be used again.
    """
    with ExitStack() as opened:
        client = opened.enter_context(connect())
        asked = client.request(msg.GetStatusRequest).status
        # A node that removes itself stops before it can answer, so ask another member.
        if asked.address is not None and named_among([asked.address], address) == asked.address:
            for peer in asked.connected:
                with suppress(UnreachableError):
                    client = opened.enter_context(connect(peer))
                    break
        opened.enter_context(unknown_if_interrupted(client))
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
#
# Commands for locks: `locks`, `break-lock`.


@click.command()
@as_json_option
@with_client
def locks(client: Client, as_json: bool) -> None:
    """List the locks with their holders and waiters."""
    found = client.request(msg.GetLocksRequest).locks
    hint_without_leader(client, "this list may be out of date")
    if as_json:
        print_json({"locks": [dataclasses.asdict(lock) for lock in found]})
        return
    rows = [
        (shown(lock.name), shown(lock.holder), shown(lock.info), lock.token, local_time(lock.since), lock.waiters)
        for lock in found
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
    held = client.request(msg.BreakLockRequest, name, fencing_token).held
    if as_json:
        print_json({"done": held})
    if not held:
        raise Failure(f"{name!r} is not held with the token {fencing_token}")


# -- bench ------------------------------------------------------------------------------------------------------------
#
# `replidict bench`: measures the throughput and latency of a running cluster.


KEYS = 100
"""The number of keys that each connection cycles through."""


class Measured(NamedTuple):
    """The measurements of one kind of operation."""

    operation: str
    connections: int
    per_second: float
    p50_ms: float
    p99_ms: float
    longest_ms: float


@click.command()
@click.option("--seconds", type=Seconds(0.1, 600), default=3.0, show_default=True, metavar="S", help="For each test.")
@click.option("--connections", type=click.IntRange(1, 32), default=8, show_default=True, metavar="N", help="At once.")
@click.option("--size", type=click.IntRange(0, MiB), default=100, show_default=True, metavar="BYTES", help="Per value.")
@as_json_option
@with_connector
def bench(connect: Callable[[], Client], seconds: float, connections: int, size: int, as_json: bool) -> None:
    """Measure the throughput and latency of a cluster.

    This puts load on the cluster. It writes keys under "replidict-bench/", and deletes them at the end. The results
    include the network and this process.
    """
    value = encode(bytes(size))
    operations: dict[str, Callable[[Client, bytes], object]] = {
        "set": lambda client, key: client.request(msg.SetRequest, key, value),
        "get": lambda client, key: client.request(msg.GetRequest, key, linearizable=True),
        "get --local": lambda client, key: client.request(msg.GetRequest, key, linearizable=False),
    }
    prefix = f"replidict-bench/{secrets.token_hex(4)}"
    finished = threading.Event()

    def run(client: Client, number: int, operation: str, until: float) -> list[float]:
        """Repeat an operation until the deadline, and return the duration of each call, in seconds."""
        keys = [encode_key(f"{prefix}/{number}/{key}") for key in range(KEYS)]
        took: list[float] = []
        while (before := time.perf_counter()) < until and not finished.is_set():
            operations[operation](client, keys[len(took) % KEYS])
            took.append(time.perf_counter() - before)
        return took

    found = []
    with ExitStack() as stack:
        clients = [stack.enter_context(connect()) for _ in range(connections)]
        pool = stack.enter_context(ThreadPoolExecutor(connections))
        plan = [(name, count) for name in operations for count in sorted({1, connections})]
        try:
            with progress("Bench") as show:
                for name, count in plan:
                    began = time.perf_counter()
                    runs = pool.map(run, clients[:count], range(count), repeat(name), repeat(began + seconds))
                    took = sorted(1000 * second for each in runs for second in each)  # in milliseconds
                    if not took:
                        took = [1000 * seconds]
                    per_second = len(took) / (time.perf_counter() - began)
                    p50 = took[len(took) // 2]
                    p99 = took[len(took) * 99 // 100]
                    found.append(Measured(name, count, per_second, p50, p99, took[-1]))
                    show(len(found) / len(plan))
        finally:
            finished.set()
            pool.shutdown()  # wait for the threads, because each may still be writing a key
            _remove(clients[0], prefix)
    if as_json:
        results = [each._asdict() for each in found]
        print_json({"node": clients[0].address, "seconds": seconds, "size": size, "results": results})
        return
    rows = [(*each[:2], round(each.per_second), *(f"{ms:.2f}" for ms in each[3:])) for each in found]
    value_size = counted(size, "byte")
    click.echo(f"{clients[0].address}, values of {value_size}, {seconds:g} s each, milliseconds as seen from here")
    print_table(["operation", "connections", "per second", "p50", "p99", "longest"], rows)


def _remove(client: Client, prefix: str) -> None:
    listed = client.stream(msg.ListKeysRequest, prefix, None, msg.PAGE_MAX, True)
    for key in [key for part in listed for key in part.keys]:
        client.request(msg.DeleteRequest, key=key)
