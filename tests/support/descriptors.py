"""Finds the file descriptors that a test has left open."""

import os
import stat
import sys

from replidict.local_copy.runner import open_runners
from replidict.node.lifecycle.node_runner import NodeRunner
from replidict.transport.tcp_transport import TcpTransport
from tests.support.ports import claim_descriptors


def _name_of(descriptor: int) -> str:
    """Return the path of an open file, or something else that identifies it. Raises `OSError` if it is not open."""
    if sys.platform == "linux":
        return os.readlink(f"/proc/self/fd/{descriptor}")
    import fcntl  # not available on Windows

    try:
        return os.fsdecode(fcntl.fcntl(descriptor, fcntl.F_GETPATH, bytes(1024)).partition(b"\0")[0])
    except OSError:  # pipes and sockets have no path
        found = os.fstat(descriptor)
        return f"{stat.filemode(found.st_mode)[0]}:[{found.st_ino}]"


def open_descriptors() -> set[tuple[str, str]]:
    """Return the number and the name of each open descriptor, except the claims of ports. Windows can't list them."""
    found = set()
    if sys.platform == "win32":
        return found
    for descriptor in os.listdir("/dev/fd"):
        try:
            found.add((descriptor, _name_of(int(descriptor))))
        except OSError:
            pass  # the descriptor with which the directory was listed
    claims = claim_descriptors()
    return {(descriptor, name) for descriptor, name in found if int(descriptor) not in claims}


def _between_members() -> set[str]:
    """Return the descriptors by which the open nodes are connected to other members. In a cluster that several tests
    use, two followers may connect only after they are ready, and any two members may connect again."""
    wires = [runner.copy.engine.transport for runner in open_runners() if isinstance(runner, NodeRunner)]
    connections = [peer.live for wire in wires if isinstance(wire, TcpTransport) for peer in list(wire._peers.values())]
    return {str(connection.fd) for connection in connections if connection is not None}


def opened_since(before: set[tuple[str, str]]) -> set[tuple[str, str]]:
    """Return the new descriptors, except those of database files that were open before and still are. A node that
    several tests use may read its file, or make a snapshot, at any time. SQLite then keeps the descriptor, because
    closing it would release the node's file locks."""
    files = {path + end for _, path in before if path.endswith(".db") for end in ("", "-wal")}
    # Since Python 3.14, `multiprocessing` starts two processes that keep running, with a pipe to each.
    tracker, server = (sys.modules.get(f"multiprocessing.{name}") for name in ("resource_tracker", "forkserver"))
    kept = {
        str(getattr(getattr(tracker, "_resource_tracker", None), "_fd", None)),
        str(getattr(getattr(server, "_forkserver", None), "_forkserver_alive_fd", None)),
    }
    kept |= _between_members()
    found = open_descriptors() - before
    return {(descriptor, path) for descriptor, path in found if path not in files and descriptor not in kept}
