"""`connect` over real sockets. The simulator shows failover in detail, and the tests of the API run on it, too."""

import asyncio
import os
import shutil
import sys
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import pytest

import replidict
from replidict import ClosedError, ReplicatedDict, ReplidictError, SecurityError, StorageError
from replidict.protocol import copy_messages as msg
from replidict.protocol.client_messages import GetStatusRequest
from replidict.remote.connected_runner import link_of
from replidict.server import copy_feed
from replidict.storage.offline import survivors
from replidict.transport import admission, process_connections, tcp_transport
from replidict.transport.process_connections import ProcessConnection
from replidict.version import Release
from tests.support.clusters import (
    QUICK,
    client_of,
    cluster,
    credentials,
    free_addresses,
    leader_of,
    node_of,
    standing_still,
    wait_until,
)
from tests.support.internals import copy_of, runner_of
from tests.support.wire import SECRET, given

LONG = 60.0


@contextmanager
def single(path, address=None, **how):
    """Yield a node that is a cluster of its own, and its address."""
    address = address or free_addresses(1)[0]
    with ReplicatedDict(path, address=address, options=how.pop("options", QUICK), timeout=LONG, **how) as node:
        yield node, address


def connect(addresses, **how):
    return ReplicatedDict.connect(addresses, **{"timeout": LONG, **how})


def served_by(node):
    return list(runner_of(node)._connected._processes.values())


@pytest.fixture
def sent(monkeypatch):
    """The bodies of all messages between nodes and connected processes."""
    bodies, send = [], ProcessConnection.send
    monkeypatch.setattr(ProcessConnection, "send", lambda self, body: (bodies.append(body), send(self, body)))
    return bodies


@pytest.mark.parametrize("mode", ["plain", "secret", "tls"])
def test_a_process_uses_the_dict_and_leaves_no_trace(tmp_path, certificates, mode, sent):
    """It is not a member, and is sent neither the node's secret nor its settings."""
    how = given(mode, certificates)
    own = {"tls": certificates.issue("laptop", "laptop.example")} if mode == "tls" else how
    with single(tmp_path / "private-directory", **how) as (node, address):
        node["large"] = bytes(3_000_000)
        with connect(address, **own) as d:
            d["b"] = 2
            assert d.snapshot() == node.snapshot() and len(d) == 2
            assert [member.address for member in d.members()] == [address]
            assert (d.status().sharing, d.status().address) == ("connected", address)
            assert f"connected to {address}" in repr(d)
        with pytest.raises(ClosedError):
            d["b"]
        wait_until(lambda: not served_by(node), "the node has forgotten the process")
    secret = SECRET.encode() if isinstance(SECRET, str) else SECRET
    for private in (secret, b"good.pem", b"private-directory", b"election_timeout"):
        assert sent and not any(private in body for body in sent)


def test_wrong_credentials_get_nothing(tmp_path, certificates, sent):
    with ExitStack() as stack:
        _, by_secret = stack.enter_context(single(tmp_path / "secret", secret=SECRET))
        _, by_tls = stack.enter_context(single(tmp_path / "tls", tls=certificates.good))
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
    assert not [body for body in sent if body[1] != msg.Connect.__struct_config__.tag]


def test_a_process_cannot_make_the_node_write_a_file(tmp_path):
    with single(tmp_path / "n") as (_, address), connect(address) as d:
        link, replies = link_of(copy_of(d)), []
        request = lambda number: msg.MakeBackup(number, str(tmp_path / "backup"))  # noqa: E731
        wait_until(lambda: copy_of(d).call_and_wait(lambda: link.request(request, replies.append)), "it is sent")
        wait_until(lambda: bool(replies), "the node has closed the connection")
        assert replies == [None] and not (tmp_path / "backup").exists()


@pytest.mark.parametrize("addresses", ["", " , ", [], None, 7000, "no-port", ["127.0.0.1:1", 2], b"127.0.0.1:1"])
def test_invalid_addresses(addresses):
    with pytest.raises(ValueError, match="addresses"):
        connect(addresses)


def test_errors_name_each_address():
    one, two = free_addresses(2)
    with pytest.raises(ReplidictError, match=f"within 0.5 s.*{one}: .*; {two}: "):
        connect(f"{one}, {two}", timeout=0.5)


def test_failover_to_members_that_it_has_learned(tmp_path):
    """Locks and watches carry on, and a backup is written by the process itself."""
    with cluster(tmp_path, options=QUICK, timeout=LONG) as (first, second, _):
        addresses = [*free_addresses(1), first.status().address.replace("127.0.0.1", "localhost")]
        with connect(addresses, **credentials()) as d, d.watch() as watch, d.lock("job", ttl=LONG) as held:
            d["a"] = 1
            first.close()
            assert d.set("a", 2, fence=held) == 2
            assert [watch.next(LONG).events[0].value for _ in range(2)] == [1, 2]
            assert not second.lock("job").acquire(False)
            made = d.backup(tmp_path / "backup")
            assert (made.keys, made.revision, made.size) == (1, 2, made.path.stat().st_size)
            with pytest.raises(FileExistsError):
                d.backup(tmp_path / "backup")


def test_a_process_removes_its_own_node(tmp_path):
    with cluster(tmp_path, options=QUICK, timeout=LONG) as nodes:
        address = next(node for node in nodes if node is not leader_of(nodes)).status().address
        with connect(address, **credentials()) as d:
            d["a"] = 1
            d.remove_peer(address)
            assert address not in [member.address for member in d.members()]


@pytest.mark.parametrize("change", ["restart", "wipe", "restore", "recover"])
def test_another_cluster_at_the_same_address(tmp_path, change):
    """A process survives a restart of its cluster. If the cluster is another one now, the process stops."""
    path, stopped = tmp_path / "n", []
    with ExitStack() as stack:
        with single(path) as (node, address):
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
        node, _ = stack.enter_context(single(path, address))
        if change == "restart":
            assert d.increment("a") == 2
            return
        with pytest.raises(StorageError, match=r"another cluster.*connect again"):
            d["b"] = 1
        wait_until(lambda: bool(stopped), "on_stop was called")
        assert "b" not in node


def test_a_cluster_that_was_rolled_back(tmp_path):
    """If a node comes back from an old copy of its directory, the process stops instead of mixing two histories."""
    with single(tmp_path / "n") as (node, address):
        node["a"] = 0
    shutil.copytree(tmp_path / "n", tmp_path / "old")
    with ExitStack() as stack:
        with single(tmp_path / "n", address):
            d, stopped = stack.enter_context(connect(address)), []
            d.on_stop(stopped.append)
            for number in range(20):
                d["a"] = number
        stack.enter_context(single(tmp_path / "old", address))
        wait_until(lambda: bool(stopped), "the process has stopped")
        assert "has lost writes that this process has seen" in str(stopped[0])


def test_connect_needs_level_4(tmp_path, monkeypatch):
    monkeypatch.setattr("replidict.node.feature_level.THIS", Release(3, "0.3.0"))
    monkeypatch.setattr("replidict.node.feature_level.OLDEST", Release(3, "0.3.0"))
    with single(tmp_path / "n") as (node, address):
        node["a"] = 1
        with pytest.raises(ReplidictError, match="connect needs feature level 4, and its cluster has level 3"):
            connect(address, timeout=3.0)


def test_a_majority_is_not_needed_to_read(tmp_path):
    with cluster(tmp_path, options=QUICK, timeout=LONG) as (first, *others):
        first["a"] = 1
        for other in others:
            other.close()
        with connect(first.status().address, **credentials()) as d:
            assert d["a"] == 1
            with pytest.raises(replidict.ReadTimeout):
                d.get("a", linearizable=True, timeout=0.2)


def test_processes_are_counted_apart_from_other_clients(tmp_path, monkeypatch):
    monkeypatch.setattr(admission, "CLIENTS_MAX", 1)
    with single(tmp_path / "n") as (node, address), client_of(node) as client, connect(address), connect(address):
        assert len(served_by(node)) == 2
        assert client.request(GetStatusRequest).status.address == address


def test_a_stopped_process_costs_bounded_memory(tmp_path, monkeypatch):
    """Writes go on, and the node lets go of the process after a while. It catches up when it runs again."""
    with single(tmp_path / "n", options=replace(QUICK, log_retain=10)) as (node, address), connect(address) as d:
        with standing_still(d):
            [process] = served_by(node)
            for number in range(300):
                node["k"] = number, bytes(100_000)
            queued = process.connection._connection.queued
            assert 0 < queued < process_connections.FULL_BYTES + 2 * copy_feed.CHUNK_BYTES
            monkeypatch.setattr(tcp_transport, "PROCESS_SILENCE", 0.0)
            wait_until(lambda: not served_by(node), "the node has disconnected the process")
            monkeypatch.undo()
        assert d.get("k", linearizable=True)[0] == 299


def test_sending_the_state_does_not_hold_up_the_node(tmp_path, monkeypatch, sent):
    """However fast the process reads, the node takes a step between any two chunks."""
    monkeypatch.setattr(copy_feed, "CHUNK_BYTES", 1)
    with single(tmp_path / "n") as (node, address):
        node.update(dict.fromkeys(range(20)))
        raft_node = node_of(node)
        raft_node.call_and_wait(lambda: setattr(raft_node, "after_step", (lambda: sent.append(b"step"),)))
        with connect(address) as d:
            assert len(d) == 20
    order = "".join("." if body == b"step" else "R" for body in sent if body == b"step" or body[:2] == b"\x93\x04")
    assert order.count("R") == 21 and "RR" not in order


@pytest.mark.skipif(sys.platform == "win32", reason="there is no fork")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_has_its_own_connection(tmp_path):
    """It shares neither the session nor the locks of its parent."""
    with single(tmp_path / "n") as (_, address), connect(address) as d, d.lock("job", ttl=LONG) as held:
        d["n"] = 1
        if (child := os.fork()) == 0:
            try:
                os._exit(0 if d["n"] == 1 and d.increment("n") == 2 and not d.lock("job").acquire(False) else 1)
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0
        assert d.increment("n") == 3
        d.set("done", True, fence=held)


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

    with single(tmp_path / "n") as (_, address):
        asyncio.run(use(address))
