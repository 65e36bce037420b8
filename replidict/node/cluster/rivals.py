"""Keeps a restored or recovered node from opening while its dict is running as another cluster.

The node looks at the addresses of its `peers=` or `discover=`.

Rules:

1. A *rival* is a node of another cluster that has the same origin, and a leader or no peers. So neither a cluster that
   empty nodes have created nor a leaderless survivor is one. Silence and failed lookups are no objection, because the
   other machines may be gone for good.
2. A node that is neither at one of those addresses nor among the other cluster's members is a drill, and has no rival.
3. The node asks before it answers anybody, and again once it does. So of two nodes that start together, at least one
   sees the other. The one with the higher id gives up, and the other waits a moment for that.
4. Until then, the node answers only requests for its status, and runs no helper thread. So a node that gives up has
   acknowledged no write, admitted no member, stopped no survivor and uploaded nothing.
5. A node that gives up leaves a note. Otherwise a supervisor would restart it until the rival happens to be down.
"""

import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import NoReturn

from replidict.client.rpc import Client
from replidict.errors import RemovedError, ReplidictError, StorageError, WrongRelease
from replidict.messages.client_messages import GetStatusRequest
from replidict.node.raft_node import RaftNode
from replidict.node.relays.discover_source import Source, resolve
from replidict.runtime.cancellation import give_up_if_cancelled
from replidict.runtime.threads import OWN_THREADS, Call, CallInThread, clock
from replidict.security.modes import Security
from replidict.status import Status
from replidict.storage.atomic_files import write_atomically
from replidict.storage.directory import SUPERSEDED
from replidict.transport.timeouts import Timeouts

PAUSE = 0.1  # between two questions to a rival, in seconds


def _may_have_majority(rival: Status) -> bool:
    """Whether a rival still counts. One that reaches most of its members is only between two leaders."""
    return rival.leader is not None or 2 * len(rival.connected) >= len(rival.peers)


class RivalCheck:
    """Looks for rivals at the addresses of `peers=` or `discover=`, in the thread that opens the node."""

    def __init__(self, node: RaftNode, security: Security, source: Source, timeout: float) -> None:
        """The node's thread must not be running yet. `timeout` is the dict's."""
        state = node.engine.state
        self._security = security
        self._source = source
        self._path = state.directory
        self._identity = node.store.member.identity
        self._id_and_address = self._identity.node_id, self._identity.address  # copies of a directory share the id
        self._origin = node.engine.lineage().origin
        self._step_timeout = min(Timeouts.of(state.options).handshake, timeout / 3)
        self._lookup: Call[None] | None = None
        self._addresses = frozenset[str]()  # of the other nodes
        self._is_listed = False  # whether the source lists this node

    def run(self) -> None:
        """Raise `RemovedError` if another cluster runs this dict (a *rival*), unless that cluster gives up or loses its
        majority within a moment."""
        if self._lookup is None or self._lookup.done():
            self._lookup = CallInThread(self._look_up, f"{OWN_THREADS}discover", calls_program=True)
        if self._lookup.wait(self._step_timeout):
            self._lookup.result()
        rivals = self._ask_all(self._addresses, keep=self._is_rival)
        deadline = clock() + self._step_timeout
        while rivals:
            if clock() >= deadline or not all(map(self._may_give_way, rivals.values())):
                self._give_up(rivals)
            time.sleep(PAUSE)
            rivals = self._ask_all(rivals, keep=_may_have_majority)

    def _look_up(self) -> None:
        """Add the addresses of the other nodes to those to ask, and note whether this node is among the listed ones."""
        listed, _ = resolve(self._source, own_address="")
        own, _ = resolve(lambda: [self._identity.address], own_address="")
        if set(listed) & set(own):
            self._is_listed = True
        self._addresses |= set(listed) - set(own)

    def _may_give_way(self, rival: Status) -> bool:
        """Whether a rival may be a survivor that has yet to notice the loss of its majority, or a restored node that
        is about to give up."""
        return bool(rival.peers) or (rival.node_id, rival.address) > self._id_and_address  # the higher id gives up

    def _ask_all(self, addresses: Iterable[str], keep: Callable[[Status], bool]) -> dict[str, Status]:
        """Ask these addresses in parallel, and return those answers that `keep` accepts."""
        give_up_if_cancelled()
        deadline = clock() + self._step_timeout
        calls = {each: CallInThread(partial(self._ask, each), f"{OWN_THREADS}discovery {each}") for each in addresses}
        for call in calls.values():
            call.join(max(deadline - clock(), 0.0))
        answers = {address: call.result() for address, call in calls.items() if call.done()}
        return {address: status for address, status in answers.items() if status and keep(status)}

    def _ask(self, address: str) -> Status | None:
        """Return the status of the node at this address, if it has this dict in another cluster. Raises
        `StorageError` if that node's release is too old to be asked."""
        try:
            with Client(address, security=self._security, timeout=self._step_timeout, any_name=True) as client:
                if (client.node_id, client.node_address) == self._id_and_address:
                    self._is_listed = True  # this node has reached itself, under another name
                elif client.lineage.origin == self._origin:
                    return client.request(GetStatusRequest).status
        except WrongRelease as error:
            raise StorageError(f"{self._path} was not opened, because its dict may still be running. {error}") from None
        except ReplidictError, ValueError:
            pass  # silence is no objection
        return None

    def _is_rival(self, status: Status) -> bool:
        """Whether the other cluster accepts writes, and this node is more than a test of a restore (a *drill*)."""
        accepts_writes = status.leader is not None or not status.peers
        is_drill = not self._is_listed and self._identity.address not in status.peers
        return accepts_writes and not is_drill

    def _give_up(self, rivals: Iterable[str]) -> NoReturn:
        """Leave a note that keeps this node from being opened again, and raise `RemovedError`."""
        text = (
            f"It was restored or recovered, but its dict was found running at {', '.join(sorted(rivals))}, as another "
            "cluster. Nothing was deleted. Check which of them has your latest data. To join that cluster and give up "
            "what only this node has, start this node with an empty directory. To replace that cluster and give up "
            f"what only it has, stop all its nodes, delete the file {self._path / SUPERSEDED}, start this node, and "
            "then start the others with empty directories."
        )
        write_atomically(self._path / SUPERSEDED, f"{text}\n")
        raise RemovedError(f"{self._path} was not opened. {text}")
