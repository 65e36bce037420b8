"""Commands for a live cluster: `status`, `members`, `add`, `remove`, `transfer`, `locks`, `break-lock`, `bench`."""

from __future__ import annotations

import dataclasses
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import chain, product, repeat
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
        yield "", _other_cluster(node)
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
        yield "size", _fullness(node.dict_bytes, node.max_dict_bytes)
    yield from _cluster_fields(node)
    yield from _local_fields(node)


def _cluster_fields(node: Status) -> Iterator[tuple[str, object]]:
    peers = [address if address in node.connected else f"{address} (no connection)" for address in node.peers]
    yield "others", ", ".join(peers) or None
    yield "tolerates", _failures(node.failure_tolerance)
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
    yield "used by", ", ".join(f"process {pid}" for pid in node.attached) or None
    yield "log", f"{node.log_entries} {noun_for(node.log_entries, 'entry', 'entries')}, {size(node.log_bytes)}"
    yield "waits", f"{node.disk_wait * 1e3:.1f} ms for its disk, {node.gil_wait * 1e3:.1f} ms for the GIL"
    if node.queued_writes:
        yield "backlog", f"{counted(node.queued_writes, 'write')} waiting to be sent"
    if node.leader_priority != 1:
        yield "priority", node.leader_priority
    if node.room_bytes is not None:
        yield "room", _room(node.room_bytes)
    if node.archive_lag is not None:
        yield "archive", _lag(node.archive_lag)
    if node.certificate_ends:
        yield "certificate", f"expires on {local_time(node.certificate_ends)}"


def _failures(count: int) -> str:
    return counted(count, "failure") if count else "no failure"


def _lag(seconds: float) -> str:
    return f"{seconds:.1f} s behind" if seconds else "up to date"


def _other_cluster(node: Status) -> str:
    return f"a second cluster was found at {printable(', '.join(node.other_cluster))}: see the log of {node.address}"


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
        click.echo(_other_cluster(node))
    for change in node.member_changes:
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
    client.request(msg.AddPeerRequest, address, voter=not no_vote)
    message = f"{address} is a member: start it with --join, if it is not running yet."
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
#
# Commands for locks: `locks`, `break-lock`.


@click.command()
@as_json_option
@with_client
def locks(client: Client, as_json: bool) -> None:
    """List the locks with their holders and waiters."""
    held_locks = client.request(msg.GetLocksRequest).locks
    hint_without_leader(client, "this list may be out of date")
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
    if as_json:
        print_json({"done": was_held})
    if not was_held:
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


class _Workload:
    """The operations of one benchmark, on keys under a random prefix."""

    def __init__(self, value_bytes: int) -> None:
        value = encode(bytes(value_bytes))
        self.operations: dict[str, Callable[[Client, bytes], object]] = {
            "set": lambda client, key: client.request(msg.SetRequest, key, value),
            "get": lambda client, key: client.request(msg.GetRequest, key, linearizable=True),
            "get --local": lambda client, key: client.request(msg.GetRequest, key, linearizable=False),
        }
        self.prefix = f"replidict-bench/{secrets.token_hex(4)}"
        self.finished = threading.Event()

    def measure(self, operation: str, clients: list[Client], pool: ThreadPoolExecutor, seconds: float) -> Measured:
        """Repeat an operation on all these clients at once, for `seconds`."""
        began = time.perf_counter()
        runs = pool.map(self._repeat, clients, range(len(clients)), repeat(operation), repeat(began + seconds))
        milliseconds = sorted(1000 * duration for duration in chain.from_iterable(runs))
        if not milliseconds:
            milliseconds = [1000 * seconds]
        count = len(milliseconds)
        per_second = count / (time.perf_counter() - began)
        p50 = milliseconds[count // 2]
        p99 = milliseconds[count * 99 // 100]
        return Measured(operation, len(clients), per_second, p50, p99, milliseconds[-1])

    def _repeat(self, client: Client, client_number: int, operation: str, until: float) -> list[float]:
        """Repeat an operation until the deadline, and return the duration of each call, in seconds."""
        keys = [encode_key(f"{self.prefix}/{client_number}/{key}") for key in range(KEYS)]
        durations: list[float] = []
        while (call_began := time.perf_counter()) < until and not self.finished.is_set():
            self.operations[operation](client, keys[len(durations) % KEYS])
            durations.append(time.perf_counter() - call_began)
        return durations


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
    workload = _Workload(size)
    plan = list(product(workload.operations, sorted({1, connections})))
    measurements = []
    with ExitStack() as stack:
        clients = [stack.enter_context(connect()) for _ in range(connections)]
        pool = stack.enter_context(ThreadPoolExecutor(connections))
        try:
            with progress("Bench") as show:
                for operation, count in plan:
                    measurements.append(workload.measure(operation, clients[:count], pool, seconds))
                    show(len(measurements) / len(plan))
        finally:
            workload.finished.set()
            pool.shutdown()  # wait for the threads, because each may still be writing a key
            _delete_keys(clients[0], workload.prefix)
    if as_json:
        results = [each._asdict() for each in measurements]
        print_json({"node": clients[0].address, "seconds": seconds, "size": size, "results": results})
        return
    rows = [
        (name, count, round(per_second), *(f"{ms:.2f}" for ms in latencies))
        for name, count, per_second, *latencies in measurements
    ]
    value_size = counted(size, "byte")
    click.echo(f"{clients[0].address}, values of {value_size}, {seconds:g} s each, milliseconds as seen from here")
    print_table(["operation", "connections", "per second", "p50", "p99", "longest"], rows)


def _delete_keys(client: Client, prefix: str) -> None:
    listed = client.stream(msg.ListKeysRequest, prefix, after=None, limit=msg.PAGE_MAX, linearizable=True)
    for key in [key for part in listed for key in part.keys]:
        client.request(msg.DeleteRequest, key=key)
