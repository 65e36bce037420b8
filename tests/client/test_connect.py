"""`connect` over real sockets. The simulator shows failover in detail, and the tests of the API run on it, too."""

import asyncio
import errno
import os
import random
import shutil
import socket
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest

import replidict
from replidict import (
    ClosedError,
    HistoryLost,
    NotCommitted,
    OutcomeUnknown,
    ReplicatedDict,
    ReplidictError,
    SecurityError,
    StorageError,
)
from replidict.addresses import split_address
from replidict.client import remote_reads, way_back
from replidict.client.connected_runner import ConnectedAdmin, link_of
from replidict.client.rpc import Client, UnreachableError
from replidict.local_copy import leases
from replidict.messages import copy_messages as msg
from replidict.messages.client_messages import GetStatusRequest
from replidict.node.serving import log_feed
from replidict.storage.recovery import survivors
from replidict.transport import admission, process_connections, tcp_transport
from replidict.transport.host_lookup import numeric
from replidict.transport.process_connections import ProcessConnection
from replidict.version import OLDEST
from tests.support.clusters import (
    QUICK,
    client_of,
    cluster,
    free_addresses,
    leader_of,
    node_of,
    standing_still,
    wait_until,
)
from tests.support.internals import copy_of, runner_of
from tests.support.share import increment_and_check, left_nothing_behind, open_attachable, worker
from tests.support.wire import SECRET, security_arguments

LONG = 60.0

ONLY_POSIX = pytest.mark.skipif(sys.platform == "win32", reason="needs fork, or removing open files")


@contextmanager
def single_node(path, address=None, **how):
    """Yield a node that is a cluster of its own, and its address."""
    address = address or free_addresses(1)[0]
    with ReplicatedDict(path, address=address, options=how.pop("options", QUICK), timeout=LONG, **how) as node:
        yield node, address


def connect(addresses, **how):
    return ReplicatedDict.connect(addresses, **{"timeout": LONG, **how})


def clients_of_node(node):
    return list(runner_of(node)._connected._processes.values())


@pytest.fixture
def sent(monkeypatch):
    """The bodies of all messages between nodes and connected processes."""
    bodies = []
    send = ProcessConnection.send
    monkeypatch.setattr(ProcessConnection, "send", lambda self, body: (bodies.append(body), send(self, body)))
    return bodies


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["plain", "secret", "tls"])
def test_a_process_uses_the_dict_and_leaves_no_trace(tmp_path, certificates, mode, sent):
    """A client of `connect` reads and writes the dict in each security mode, without becoming a member. The node never
    sends it its secret, paths or settings, and forgets it after `close`."""
    how = security_arguments(mode, certificates)
    client_credentials = {"tls": certificates.issue("laptop", "laptop.example")} if mode == "tls" else how
    with single_node(tmp_path / "private-directory", **how) as (node, address):
        node["large"] = bytes(3_000_000)
        with connect(address, **client_credentials) as d:
            d["b"] = 2
            assert d.snapshot() == node.snapshot() and len(d) == 2
            assert [member.address for member in d.members()] == [address]
            assert (d.status().sharing, d.status().address) == ("connected", address)
            assert f"connected to {address}" in repr(d)
        with pytest.raises(ClosedError):
            d["b"]
        wait_until(lambda: not clients_of_node(node), "the node has forgotten the process")
    secret = SECRET.encode() if isinstance(SECRET, str) else SECRET
    for private in (secret, b"good.pem", b"private-directory", b"election_timeout"):
        assert sent and not any(private in body for body in sent)


@pytest.mark.slow
def test_wrong_credentials_get_nothing(tmp_path, certificates, sent):
    """`connect` with missing or wrong credentials raises `SecurityError`, and the node sends it no message."""
    with ExitStack() as stack:
        _, by_secret = stack.enter_context(single_node(tmp_path / "secret", secret=SECRET))
        _, by_tls = stack.enter_context(single_node(tmp_path / "tls", tls=certificates.good))
        foreign = certificates.issue("foreign", "127.0.0.1", by=type(certificates.authority)())
        for address, how in [
            (by_secret, {}),
            (by_secret, {"secret": "another secret"}),
            (by_secret, {"tls": certificates.good}),
            (by_tls, {}),
            (by_tls, {"secret": SECRET}),
            (by_tls, {"tls": foreign}),
        ]:
            with pytest.raises(SecurityError, match=address):
                connect(address, **how)
    # The second byte of a message is its tag. Only the clients' own `Connect` messages were sent.
    assert not [body for body in sent if body[1] != msg.Connect.__struct_config__.tag]


def test_a_process_cannot_make_the_node_write_a_file(tmp_path):
    """If a client of `connect` asks the node to write a backup file, the node closes the connection and writes
    nothing."""
    with single_node(tmp_path / "n") as (_, address), connect(address) as d:
        link = link_of(copy_of(d))
        replies = []
        request = lambda number: msg.MakeBackup(number, str(tmp_path / "backup"))  # noqa: E731
        wait_until(lambda: copy_of(d).call_and_wait(lambda: link.request(request, replies.append)), "it is sent")
        wait_until(lambda: bool(replies), "the node has closed the connection")
        assert replies == [None] and not (tmp_path / "backup").exists()


@pytest.mark.parametrize("addresses", ["", " , ", [], None, 7000, "no-port", ["127.0.0.1:1", 2], b"127.0.0.1:1"])
def test_invalid_addresses(addresses):
    with pytest.raises(ValueError, match="addresses"):
        connect(addresses)


@pytest.mark.slow
def test_errors_name_each_address():
    """If `connect` reaches no node, the error gives the reason for each address."""
    first, second = free_addresses(2)
    with pytest.raises(ReplidictError, match=f"within 0.5 s.*{first}: .*; {second}: "):
        connect(f"{first}, {second}", timeout=0.5)


@pytest.mark.slow
def test_failover_to_members_that_it_has_learned(tmp_path):
    """When its node is closed, a client fails over to a member whose address it has learned from the cluster. Its lock
    and its watch keep working, and it can write a backup to a local file."""
    with cluster(tmp_path, options=QUICK, timeout=LONG) as (first, second, _):
        addresses = [*free_addresses(1), first.status().address.replace("127.0.0.1", "localhost")]
        with connect(addresses) as d, d.watch() as watch, d.lock("job", ttl=LONG) as held:
            d["a"] = 1
            first.close()
            assert d.set("a", 2, fence=held) == 2
            assert [watch.next(LONG).events[0].value for _ in range(2)] == [1, 2]
            assert not second.lock("job").acquire(False)
            backup = d.backup(tmp_path / "backup")
            assert (backup.keys, backup.revision, backup.size) == (1, 2, backup.path.stat().st_size)
            with pytest.raises(FileExistsError):
                d.backup(tmp_path / "backup")


@pytest.mark.slow
def test_a_process_with_a_token_returns_to_its_address(tmp_path, monkeypatch):
    """A client with a token leaves its node while that node hangs, and returns when the node recovers. It keeps its
    lock throughout."""
    # Let the client probe its first node without pauses, and return as soon as that answers at all.
    monkeypatch.setattr(way_back, "PROBE_SECONDS", 0.0)
    monkeypatch.setattr(way_back, "BETWEEN_PROBES", (0.0, 0.0))
    monkeypatch.setattr(way_back, "PROMPT", LONG)
    monkeypatch.setattr("replidict.client.network_link.AVOID_IF_SLOW", 0.0)  # for a busy machine
    with cluster(tmp_path, options=QUICK, timeout=LONG, secret=SECRET) as (first, *_):
        home = first.status().address
        token = first.create_token("program", write="")
        with connect(home, token=token) as d, d.lock("job", ttl=LONG) as held:
            link = link_of(copy_of(d))
            with standing_still(first):
                wait_until(lambda: link.address != home, "it has left", LONG)
            wait_until(lambda: link.address == home, "it has returned", LONG)
            d.set("done", True, fence=held)


def test_twins_would_draw_different_ids(tmp_path):
    """A client and its forked child draw the IDs of sessions, leases and lock requests from the system's random source.
    Otherwise two copies of one process would draw the same IDs."""
    with single_node(tmp_path / "n") as (_, address), connect(address) as d:
        assert isinstance(link_of(copy_of(d)).rng, random.SystemRandom)
        assert isinstance(link_of(copy_of(d)).for_child().rng, random.SystemRandom)


def test_closing_after_a_lost_connection_leaves_no_session(tmp_path, monkeypatch):
    """After a client has reconnected, `close` leaves no session in the cluster: neither the old one, nor the new one
    that was opened to close it."""
    monkeypatch.setattr("replidict.local_copy.runner.REVOKE_TIMEOUT", LONG)  # for a busy machine
    with single_node(tmp_path / "n") as (node, address):
        with connect(address) as d:
            d["a"] = 1
            copy_of(d).call_and_wait(partial(link_of(copy_of(d)).move_on, "the test says so"))
            d.barrier()
        wait_until(lambda: not node_of(node).machine.sessions, "all sessions are closed")


@pytest.mark.slow
def test_a_process_reports_the_failure_tolerance(tmp_path):
    """A client's `status().failure_tolerance` is that of its node, and 0 when it has no node."""
    with cluster(tmp_path) as nodes, connect([nodes[0].status().address]) as d:
        wait_until(lambda: d.status().failure_tolerance == 1, "one voter can be lost")
        for node in nodes:
            node.close()
        wait_until(lambda: d.status().failure_tolerance == 0, "none can be lost")


@pytest.mark.slow
def test_a_process_removes_its_own_node(tmp_path):
    """A client can call `remove_peer` for the node that it is connected to, and then continues with another member."""
    with cluster(tmp_path, options=QUICK, timeout=LONG) as nodes:
        address = next(node for node in nodes if node is not leader_of(nodes)).status().address
        with connect(address) as d:
            d["a"] = 1
            d.remove_peer(address)
            assert address not in [member.address for member in d.members()]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["restart", "wipe", "restore", "recover"])
def test_another_cluster_at_the_same_address(tmp_path, change):
    """A client survives a restart of its cluster. If the cluster at that address was wiped, restored or recovered, the
    client stops with a `StorageError` instead of writing to it."""
    path = tmp_path / "n"
    stopped = []
    with ExitStack() as stack:
        with single_node(path) as (node, address):
            d = stack.enter_context(connect(address))
            d.on_stop(stopped.append)
            d["a"] = 1
            node.backup(tmp_path / "backup")
        if change in ("wipe", "restore"):
            shutil.rmtree(path)
        if change == "restore":
            ReplicatedDict.restore(tmp_path / "backup", path, address=address)
        if change == "recover":
            with survivors(path, []) as found:
                found.recover()
        node, _ = stack.enter_context(single_node(path, address))
        if change == "restart":
            assert d.increment("a") == 2
            return
        with pytest.raises(StorageError, match=r"another cluster.*connect again"):
            d["b"] = 1
        wait_until(lambda: bool(stopped), "on_stop was called")
        assert "b" not in node


@pytest.mark.slow
@pytest.mark.parametrize("writes", [0, 40], ids=["shorter log", "longer log"])
@pytest.mark.parametrize("how", ["connect", pytest.param("attach", marks=ONLY_POSIX)])
def test_a_cluster_that_was_rolled_back(tmp_path, how, writes):
    """If a node comes back from an old copy of its directory, the process stops instead of mixing two histories."""
    path = tmp_path / "n"
    [address, elsewhere] = free_addresses(2)
    with single_node(path, address) as (node, _):
        node["a"] = 0
    # Copy the directory, and let the copy's log diverge. It listens elsewhere, so no client reaches it.
    shutil.copytree(path, tmp_path / "old")
    with single_node(tmp_path / "old", address, listen=elsewhere) as (node, _):
        for number in range(writes):
            node["b"] = number

    # The client sees twenty writes on the original.
    serving = partial(open_attachable if how == "attach" else ReplicatedDict, path, address=address)
    with ExitStack() as stack:
        with serving():
            d = stack.enter_context(connect(address) if how == "connect" else ReplicatedDict.attach(path, timeout=LONG))
            d.on_stop((stopped := []).append)
            for number in range(20):
                d["a"] = number

        # The node comes back from the copy.
        shutil.rmtree(path)
        (tmp_path / "old").rename(path)
        stack.enter_context(serving())
        wait_until(lambda: bool(stopped), "the process has stopped")
        assert "has lost writes that this process has seen" in str(stopped[0])


@pytest.mark.slow
@pytest.mark.parametrize("how", ["member", "connect", "share"])
def test_a_closed_dict_leaves_no_session(tmp_path, how):
    """Closing a dict removes its session from the cluster, because the session would keep the last value that was
    popped."""
    [address] = free_addresses(1)
    open_node = partial(ReplicatedDict, tmp_path / "n", address=address, timeout=LONG, share=how == "share")
    with open_node() as node, connect(address) if how == "connect" else nullcontext(node) as d:
        d["task"] = "private"
        assert d.pop("task") == "private"
    with open_node(share=False) as node:
        node.barrier()
        assert node_of(node).machine.sessions == {}


def test_a_session_that_is_opened_twice(tmp_path, monkeypatch):
    """If every command of a client arrives twice, as it may after a failover, each write is applied once, and only one
    session stays open."""
    with single_node(tmp_path / "n") as (_, address), connect(address) as d:
        link = link_of(copy_of(d))
        send = link.send
        monkeypatch.setattr(link, "send", lambda command: send(command) and send(command))
        assert [d.increment("n"), d.increment("n")] == [1, 2]
        assert len(copy_of(d).machine.sessions) == 1


@pytest.mark.slow
def test_a_killed_attached_process_leaves_no_session(tmp_path):
    with open_attachable(tmp_path / "n") as node, worker(tmp_path / "n") as other:
        other.do(increment_and_check, "n", 1)
        sessions = node_of(node).machine.sessions
        [session] = sessions
        other.kill()
        wait_until(lambda: session not in sessions, "the node has closed the session")


@pytest.mark.slow
def test_a_renewal_overtakes_what_is_stuck(tmp_path, monkeypatch):
    """A client's lease is still renewed when no command on its main connection gets through."""
    # Make a renewal due, and overdue, almost at once. The client sends an overdue one by another route.
    monkeypatch.setattr(leases, "RENEW_AFTER", 0.001)
    monkeypatch.setattr(leases, "OVERDUE_AFTER", 0.001)
    with single_node(tmp_path / "n", secret=SECRET) as (_, address), connect(address, secret=SECRET) as d:
        copy = copy_of(d)
        lease, _ = copy.leases.ask(LONG)
        wait_until(lambda: lease.granted, "the lease is granted")
        # From now on, commands on the main connection are silently dropped.
        copy.call_and_wait(lambda: monkeypatch.setattr(link_of(copy), "send", lambda command: True))
        stuck_at = copy.clock()
        wait_until(lambda: lease.counts_from > stuck_at, "the lease is renewed")


@pytest.mark.slow
def test_connect_needs_the_oldest_feature_level(tmp_path, monkeypatch):
    """`connect` fails with an error that names both levels while the cluster is below the level of 2.0.0."""
    monkeypatch.setattr("replidict.node.feature_level.FeatureLevel._highest_possible", lambda self: 5)
    with (
        single_node(tmp_path / "n") as (_, address),
        pytest.raises(ReplidictError, match="connect needs feature level 8, and its cluster has level 5"),
    ):
        connect(address, timeout=3.0)


@pytest.mark.slow
def test_a_majority_is_not_needed_to_read(tmp_path):
    """A client can connect to a node that has lost its majority and read from it. Only a linearizable read times
    out."""
    with cluster(tmp_path, options=QUICK, timeout=LONG) as (first, *others):
        first["a"] = 1
        for other in others:
            other.close()
        with connect(first.status().address) as d:
            assert d["a"] == 1
            with pytest.raises(replidict.ReadTimeout):
                d.get("a", linearizable=True, timeout=0.2)


def test_processes_are_counted_apart_from_other_clients(tmp_path, monkeypatch):
    """Clients of `connect` don't count towards `CLIENTS_MAX`, the limit for RPC clients such as the command."""
    monkeypatch.setattr(admission, "CLIENTS_MAX", 1)
    with single_node(tmp_path / "n") as (node, address), client_of(node) as client, connect(address), connect(address):
        assert len(clients_of_node(node)) == 2
        assert client.request(GetStatusRequest).status.address == address


@pytest.mark.slow
def test_a_stopped_process_costs_bounded_memory(tmp_path, monkeypatch):
    """If a client stops reading, writes continue, the node queues only a bounded amount for it, and finally disconnects
    it. The client catches up when it runs again."""
    with single_node(tmp_path / "n", options=replace(QUICK, log_retain=10)) as (node, address), connect(address) as d:
        with standing_still(d):
            [process] = clients_of_node(node)
            for number in range(300):
                node["k"] = number, bytes(100_000)
            queued = process.connection._connection.queued
            assert 0 < queued < process_connections.FULL_BYTES + 2 * log_feed.CHUNK_BYTES
            monkeypatch.setattr(tcp_transport, "PROCESS_SILENCE", 0.0)
            wait_until(lambda: not clients_of_node(node), "the node has disconnected the process")
            monkeypatch.undo()
        assert d.get("k", linearizable=True)[0] == 299


def test_sending_the_state_does_not_hold_up_the_node(tmp_path, monkeypatch, sent):
    """While a node sends its state to a new client, it takes a step of its own between any two chunks, however fast the
    client reads."""
    monkeypatch.setattr(log_feed, "CHUNK_BYTES", 1)
    with single_node(tmp_path / "n") as (node, address):
        node.update(dict.fromkeys(range(20)))
        raft_node = node_of(node)
        # Mark each step of the node in the list of sent messages.
        raft_node.call_and_wait(lambda: setattr(raft_node, "after_step", (lambda: sent.append(b"step"),)))
        with connect(address) as d:
            assert len(d) == 20
    # "R" stands for a message with a chunk of the state, and "." for a step of the node.
    # A `Rows` message begins with the bytes 93 04: an array of three items, and its tag.
    order = "".join("." if body == b"step" else "R" for body in sent if body == b"step" or body[:2] == b"\x93\x04")
    assert order.count("R") == 21 and "RR" not in order


@pytest.mark.slow
@ONLY_POSIX
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_has_its_own_connection(tmp_path):
    """A forked child of a client can read and write through its own connection. It doesn't hold its parent's lock, and
    the parent keeps that lock."""
    with single_node(tmp_path / "n") as (_, address), connect(address) as d, d.lock("job", ttl=LONG) as held:
        d["n"] = 1
        if (child := os.fork()) == 0:
            try:
                os._exit(0 if d["n"] == 1 and d.increment("n") == 2 and not d.lock("job").acquire(False) else 1)
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0
        assert d.increment("n") == 3
        d.set("done", True, fence=held)


@pytest.mark.slow
@ONLY_POSIX
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_waits_while_its_copy_is_arriving(tmp_path, monkeypatch):
    """A forked child's first read waits for its local copy for as long as data keeps arriving, even beyond the
    timeout."""
    # Each of the three keys is sent in a message of its own.
    monkeypatch.setattr(log_feed, "CHUNK_BYTES", 1)
    with single_node(tmp_path / "n") as (node, address), connect(address) as d:
        node.update(dict.fromkeys(range(3)))
        if (child := os.fork()) == 0:
            try:
                copy = copy_of(d)
                now = [0.0]
                handle = copy.on_message
                copy.clock = lambda: now[0]

                def on_message(message):
                    # On the child's fake clock, each of these messages takes ten times the timeout.
                    if isinstance(message, msg.Rows):
                        now[0] += 10 * LONG
                        time.sleep(0.1)
                    handle(message)

                copy.on_message = on_message
                os._exit(0 if len(d) == 3 else 1)
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.slow
@pytest.mark.parametrize("how", ["connect", "attach", "join"])
def test_waiting_for_a_node_can_be_cancelled(tmp_path, how):
    """`aio.connect`, `aio.attach` and `aio.open(join=)` can be cancelled while they wait for a node that never answers,
    and leave the directory free."""
    silent, own = free_addresses(2)
    opening = {
        "connect": lambda: replidict.aio.connect(silent, timeout=3600),
        "attach": lambda: replidict.aio.attach(tmp_path, timeout=3600),
        "join": lambda: replidict.aio.open(tmp_path, address=own, join=silent, timeout=3600),
    }[how]
    with socket.create_server(split_address(silent)), pytest.raises(TimeoutError):
        asyncio.run(asyncio.wait_for(opening(), 0.3))
    assert left_nothing_behind(tmp_path)


def test_asyncio(tmp_path):
    """`aio.connect` can be awaited, or used with `async with`."""

    async def use(address):
        a = await replidict.aio.connect(address, timeout=LONG)
        await a.set("k", 1)
        async with replidict.aio.connect([address], timeout=LONG) as other:
            assert other["k"] == 1
        await a.close()
        for closed in (a, other):
            with pytest.raises(ClosedError):
                await closed.set("k", 2)

    with single_node(tmp_path / "n") as (_, address):
        asyncio.run(use(address))


@pytest.mark.slow
def test_a_host_name_is_looked_up(tmp_path, monkeypatch):
    """An address may have a name in place of an IP address. `localhost` would not show that: it needs no lookup."""
    with single_node(tmp_path, secret=SECRET) as (node, address):
        host, port = split_address(address)
        look_up = Mock(return_value=numeric(host, port))
        monkeypatch.setattr(process_connections, "look_up", look_up)
        with connect(f"node.invalid:{port}", secret=SECRET) as d:
            d["k"] = 1
        assert node["k"] == 1
        look_up.assert_called_with("node.invalid", port)


def test_another_machine_is_not_called_without_credentials(monkeypatch):
    """Without `secret=`, `tls=` or `insecure=True`, an address that is not on loopback is refused before any call."""
    call = Mock(side_effect=ConnectionRefusedError)
    monkeypatch.setattr(socket.socket, "connect", call)
    monkeypatch.setattr(socket.socket, "connect_ex", call)
    with pytest.raises(SecurityError, match=r"192\.0\.2\.1:7000 is not a loopback address"):
        connect("192.0.2.1:7000")
    call.assert_not_called()


@pytest.mark.slow
def test_a_backup_is_downloaded_again_if_the_connection_breaks(tmp_path, monkeypatch):
    """The part that was downloaded is discarded, and the backup is complete."""
    download_once = ConnectedAdmin._download_once

    def break_halfway(admin, temporary, revision_seen):
        monkeypatch.setattr(ConnectedAdmin, "_download_once", download_once)
        temporary.write_bytes(b"the first half")
        raise UnreachableError("the connection was lost")

    monkeypatch.setattr(ConnectedAdmin, "_download_once", break_halfway)
    with single_node(tmp_path / "n") as (_, address), connect(address) as d:
        d["k"] = 1
        d.backup(tmp_path / "backup")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "restored")
    with ReplicatedDict(tmp_path / "restored", options=QUICK) as restored:
        assert restored == {"k": 1}


@pytest.mark.slow
def test_administration_without_a_node_changes_nothing(tmp_path):
    """If no node can be reached, a backup leaves no file, and a change of the members is known not to be made."""
    with single_node(tmp_path / "n") as (node, address), connect(address) as d:
        d["k"] = 1
        node.close()
        wait_until(lambda: not link_of(copy_of(d)).accepted, "the connection has ended")
        runner_of(d).cluster._timeout = 0.05
        with pytest.raises(ReplidictError, match="no backup was made"):
            d.backup(tmp_path / "backup")
        with pytest.raises(NotCommitted, match="the request was not sent"):
            d.remove_peer(address, timeout=0.05)
    assert os.listdir(tmp_path) == ["n"]


def test_administration_in_the_dicts_own_thread_is_refused(tmp_path):
    """A callback in that thread would wait for itself. It gets an error at once."""
    with single_node(tmp_path / "n") as (_, address), connect(address) as d:
        for call, text in [
            (d.members, "the request was not sent"),
            (partial(d.backup, tmp_path / "backup"), "no backup was made"),
            (partial(connect, address), "no connection was made"),
        ]:
            with pytest.raises(ReplidictError, match=text):
                copy_of(d).call_and_wait(call)


@pytest.mark.parametrize("copy", [True, False])
def test_a_write_above_the_clusters_feature_level_is_refused(tmp_path, copy, monkeypatch):
    """A connected process learns the level from its node. It refuses at once what the cluster can't apply."""
    monkeypatch.setattr("replidict.fsm.commands.SetQuota.level", OLDEST.level + 1)
    options = replace(QUICK, max_feature_level=OLDEST.level)
    with single_node(tmp_path, options=options) as (_, address), connect(address, copy=copy) as d:
        d["k"] = 1
        with pytest.raises(NotCommitted, match="feature level"):
            d.set_quota("cache/", "1MiB", evict=True)
        assert not d.quotas()


def test_a_dict_without_a_copy_sends_no_write_whose_read_has_failed(tmp_path):
    """A write that needs a read first fails with `NotCommitted`, so the caller knows that it may repeat it."""
    with single_node(tmp_path) as (node, address), connect(address, copy=False) as d:
        jobs = d.queue("jobs/")
        d["k"] = 1
        with standing_still(node), pytest.raises(NotCommitted, match="this write was not sent"):
            jobs.put("job", timeout=0.05)
        assert d.snapshot(linearizable=True) == {"k": 1}


@pytest.mark.parametrize("resync", [False, True])
def test_a_watch_without_a_copy_learns_that_the_history_is_lost(tmp_path, resync):
    """If the node no longer has the changes after `after`, the watch says so, or with `resync` begins with a
    snapshot."""
    options = replace(QUICK, history_entries=5, log_retain=5)
    with single_node(tmp_path, options=options) as (node, address):
        for number in range(20):
            node["k"] = number
        with connect(address, copy=False) as d:
            d.barrier()
            with nullcontext() if resync else pytest.raises(HistoryLost), d.watch(after=1, resync=resync) as watch:
                assert watch.next(LONG).kind == "snapshot"


@pytest.mark.slow
def test_a_backup_has_what_its_caller_has_seen(tmp_path, monkeypatch):
    """If the node sends a state that is older than this process's copy, the backup is downloaded again."""
    download_backup = Client.download_backup

    def download_the_old_one(client, temporary, progress):
        monkeypatch.setattr(Client, "download_backup", download_backup)
        shutil.copy(tmp_path / "old", temporary)

    with single_node(tmp_path / "n") as (_, address), connect(address) as d:
        d["k"] = "old"
        d.backup(tmp_path / "old")
        d["k"] = "new"
        monkeypatch.setattr(Client, "download_backup", download_the_old_one)
        d.backup(tmp_path / "backup")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "restored")
    with ReplicatedDict(tmp_path / "restored", options=QUICK) as restored:
        assert restored == {"k": "new"}


@pytest.mark.slow
def test_a_change_of_the_members_that_gets_no_answer_may_be_made(tmp_path):
    """The request was sent, so the caller must not be told that nothing has changed."""
    with single_node(tmp_path) as (node, address), connect(address) as d:
        d["k"] = 1
        with standing_still(node), pytest.raises(OutcomeUnknown, match=r"Call members\(\) to find out"):
            d.remove_peer(address, timeout=0.05)


@pytest.mark.slow
def test_a_dict_without_a_copy_remembers_only_the_latest_values(tmp_path, monkeypatch):
    """Its memory doesn't grow with the number of keys that it has read."""
    monkeypatch.setattr(remote_reads, "RECENT_ROWS", 10)
    with single_node(tmp_path) as (node, address), connect(address, copy=False) as d:
        node.update(dict.fromkeys(range(15), "value"))
        assert [d[key] for key in range(15)] == ["value"] * 15
        assert len(copy_of(d).reads.recent) == 10


@pytest.mark.slow
def test_a_call_that_fails_at_once_is_repeated(tmp_path, monkeypatch):
    """If the system refuses to begin a connection, as it does while the network is down, the process tries again."""
    dial = process_connections.dial

    def fail_once(target):
        monkeypatch.setattr(process_connections, "dial", dial)
        raise OSError(errno.ENETUNREACH, "Network is unreachable")

    monkeypatch.setattr(process_connections, "dial", fail_once)
    with single_node(tmp_path) as (node, address), connect(address) as d:
        d["k"] = 1
        assert node["k"] == 1 and process_connections.dial is dial


def test_a_reader_without_a_copy_learns_that_its_stream_was_destroyed(tmp_path):
    """It gets `HistoryLost`, instead of waiting for a number that the stream will never reach."""
    with single_node(tmp_path) as (node, address), connect(address, copy=False) as d:
        node.stream("log/").append("entry")
        with d.stream("log/").follow(after=0) as entries:
            assert entries.next(LONG) == (1, "entry")
            node.stream("log/").destroy()
            with pytest.raises(HistoryLost):
                entries.next(LONG)


@pytest.mark.slow
def test_a_process_that_can_start_no_thread_gets_an_error(tmp_path, monkeypatch):
    """The error is one of the package's own, and gives the reason."""
    with single_node(tmp_path) as (node, address):
        node["k"] = 1
        with monkeypatch.context() as patch, pytest.raises(ReplidictError, match="no thread can be started: too many"):
            patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("too many")))
            with connect(address) as d:
                d["k"] = 2
        assert node["k"] == 1
