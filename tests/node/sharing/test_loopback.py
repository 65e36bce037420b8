"""Sharing a dict as Windows does: through a port on loopback, with the node in one of the programs. These tests take
that path on every system."""

import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from replidict import ReplicatedDict, ReplidictError, StorageError
from replidict.api.internals import open_provisionally
from replidict.client.rpc import Client
from replidict.messages import copy_messages as msg
from replidict.node.lifecycle.opening import take_over_directory
from replidict.security.modes import Security
from replidict.storage.directory_lock import is_locked, is_provisional
from replidict.transport import loopback
from replidict.transport.framing import frame
from replidict.transport.sockets import receive_exactly
from tests.support.clusters import QUICK, wait_until
from tests.support.share import WITHIN, increment_and_check, open_attachable, open_shared

HOST = """
import os, sys
from replidict import Options, ReplicatedDict
from replidict.api.internals import core_of
from replidict.transport import loopback

loopback.IS_USED = True
d = ReplicatedDict(sys.argv[1], share=True, timeout=120, options=Options(durability="process"))
d["from the host"] = True
print(flush=True)
if sys.stdin.readline():
    core_of(d).runner._node_in_program._runner.node.call_and_wait(lambda: os.kill(os.getpid(), 9))
"""


@pytest.fixture(autouse=True)
def as_on_windows(monkeypatch):
    monkeypatch.setattr(loopback, "IS_USED", True)


def connect_without_key(path):
    """Connect to the port of a directory, without proving anything."""
    port = int.from_bytes((path / loopback.NAME).read_bytes()[:2], "big")
    return socket.create_connection((loopback.HOST, port), WITHIN)


def is_disconnected(sock):
    """Wait until the node ends the connection. Returns False if it sends more than its nonce."""
    try:
        return len(receive_exactly(sock, loopback.SIZE + 1)) <= loopback.SIZE
    except ConnectionError:
        return True


def test_programs_share_a_dict_and_outlive_the_one_with_the_node(tmp_path):
    """`share=True`, `attach` and a `Client` all reach the same node. When the dict that runs the node closes, another
    takes over, and locks are kept. In the end, the directory is unlocked and the key file is empty."""
    with open_shared(tmp_path) as first, open_shared(tmp_path) as second, ReplicatedDict.attach(tmp_path) as attached:
        assert [each.increment("n") for each in (first, second, attached)] == [1, 2, 3]
        with Client("here", security=Security("plain"), timeout=WITHIN, at=tmp_path) as client:
            assert client.node_id == first.status().node_id
        with second.lock("kept"):
            first.close()
            assert attached.increment("n", timeout=WITHIN) == 4
            assert not attached.lock("kept").acquire(blocking=False)
    assert not is_locked(tmp_path)
    assert (tmp_path / loopback.NAME).read_bytes() == b""


@pytest.mark.slow
def test_killing_the_program_with_the_node_loses_nothing(tmp_path):
    """If the program that runs the node is killed, each write of the other programs is applied exactly once, including
    those in flight."""
    with ExitStack() as stack:
        command = [sys.executable, "-c", HOST, tmp_path]
        host = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert host.stdout.readline()
        programs = [stack.enter_context(open_shared(tmp_path, timeout=WITHIN)) for _ in range(2)]
        threads = stack.enter_context(ThreadPoolExecutor())
        counting = [threads.submit(increment_and_check, each, "n", 100) for each in programs]
        wait_until(lambda: programs[0].get("n", 0) >= 10, "both are writing", WITHIN)
        # The node's thread kills its process, because Wine 8 may keep the sockets of one that is entering `select`.
        host.stdin.write(b"\n")
        host.stdin.flush()
        assert host.wait(WITHIN) in (9, -9)
        assert sorted(number for each in counting for number in each.result()) == list(range(1, 201))
        assert programs[0]["from the host"]


def test_a_process_without_the_key_cannot_attach(tmp_path, caplog):
    """The node disconnects a process that skips the proof or has a wrong key, tells it nothing, and logs a warning.
    Only the owner can read the key file."""
    with open_attachable(tmp_path) as d:
        with connect_without_key(tmp_path) as sock:
            sock.sendall(frame(msg.encode(msg.Attach(msg.VERSION, "0.8.0", 1))) * 10)
            assert is_disconnected(sock)
        file = tmp_path / loopback.NAME
        assert sys.platform == "win32" or file.stat().st_mode & 0o777 == 0o600

        # The file has two bytes for the port, and then the key. Replace the key with zeros.
        file.write_bytes(file.read_bytes()[:2] + bytes(loopback.SIZE))
        with pytest.raises(ReplidictError, match="no program could attach"):
            ReplicatedDict.attach(tmp_path, timeout=0)
        assert d.status().attached == ()
        wait_until(lambda: "does not have the key" in caplog.text, "the node has logged it")


def test_another_users_key_is_named(tmp_path, monkeypatch):
    """If the key file belongs to another user, the error says that it can be removed. The file stays after that user's
    programs have ended."""
    monkeypatch.setattr(loopback, "call", Mock(side_effect=PermissionError))
    with pytest.raises(StorageError, match=f"you can remove {loopback.NAME}"):
        ReplicatedDict(tmp_path, share=True)


def test_a_program_does_not_trust_whoever_has_the_port_now(tmp_path):
    """After a node was killed, another program may listen on its port. That one can't prove that it has the key."""
    with socket.create_server((loopback.HOST, 0)) as other, ThreadPoolExecutor() as thread:
        (tmp_path / loopback.NAME).write_bytes(other.getsockname()[1].to_bytes(2, "big") + bytes(loopback.SIZE))
        calling = thread.submit(loopback.call, tmp_path)
        with other.accept()[0] as sock:
            sock.sendall(bytes(2 * loopback.SIZE))
            with pytest.raises(ConnectionRefusedError, match="does not have the key"):
                calling.result()


@pytest.mark.parametrize("limit", ["PROVE_WITHIN", "UNPROVEN_MAX"])
def test_silent_callers_are_disconnected(tmp_path, monkeypatch, limit):
    """The node disconnects a caller that doesn't prove that it has the key, when a timeout expires or too many such
    callers wait."""
    # Make the timeout too long to matter, and then set the limit under test to 0.
    monkeypatch.setattr(loopback, "PROVE_WITHIN", 10 * WITHIN)
    monkeypatch.setattr(loopback, limit, 0)
    with open_attachable(tmp_path), connect_without_key(tmp_path) as sock:
        assert is_disconnected(sock)


def test_a_node_in_a_program_gives_way(tmp_path):
    """A command's provisional node hands the directory over to a program's node, and that one hands it over to
    `replidict serve`. No write is lost."""
    with open_provisionally(tmp_path, QUICK, WITHIN) as command:
        command["n"] = 1
        assert is_provisional(tmp_path)
        with open_shared(tmp_path, timeout=WITHIN) as program:
            assert program.increment("n") == 2
            assert not is_provisional(tmp_path)
            assert command.increment("n") == 3
            command.close()
            take_over_directory(tmp_path).close()  # opens the directory as `replidict serve` does


def test_a_caller_that_gives_no_proof_is_disconnected(tmp_path):
    """The node drops a caller that hangs up in the middle of its proof, and at its own end those that are still silent.
    Other programs are served meanwhile."""
    with open_shared(tmp_path) as d, connect_without_key(tmp_path) as silent, connect_without_key(tmp_path) as leaving:
        leaving.sendall(b"half")
        leaving.shutdown(socket.SHUT_WR)
        assert is_disconnected(leaving)
        assert d.increment("n") == 1
        d.close()
        assert is_disconnected(silent)
