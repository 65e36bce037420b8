"""Replicate a class of your own, as with hashicorp/raft's FSM or PySyncObj's `@replicated`.

A stream is the log: it gives all commands one order, and each replica applies them to its own object. Now and then, a
replica stores a snapshot and deletes the commands before it. A replica that is new or behind restores that snapshot.
Commands, results and snapshots must be values that the dict can store, of at most 4 MiB by default."""

import threading
from typing import Any, Protocol

from replidict import ReplicatedDict, Transaction
from replidict.testing import Cluster


class StateMachine(Protocol):
    """`apply` runs on every replica, so it must be deterministic. That goes for its exceptions, too."""

    def apply(self, command: Any, /) -> Any: ...
    def snapshot(self) -> Any: ...
    def restore(self, state: Any, /) -> None: ...


class Replica:
    """Runs a state machine on one node. Give each replica its own `name`, and keep that name after a restart."""

    def __init__(self, d: ReplicatedDict[str, Any], name: str, machine: StateMachine, max_log: int = 1000) -> None:
        self._d = d.sub("machine/")
        self._log = self._d.stream("log/")
        self._name = name
        self._machine = machine
        self._max_log = max_log
        self._applied = 0
        self._results: dict[str, Any] = {}  # each replica's last result and error, in case a snapshot has its command
        self._mutex = threading.Lock()

    def execute(self, command: Any) -> Any:
        """Apply a command, and return its result. After `OutcomeUnknown`, the command may still be applied."""
        with self._mutex:
            if self._applied - self._d.get("compacted", 0) >= self._max_log:
                self._compact()
            self._log.append((self._name, command))
            self._catch_up()
            result, error = self._results[self._name]
            if error:
                raise RuntimeError(f"applying {command!r} raised {error}")
            return result

    def read(self) -> Any:
        """Return the state, including every command that has completed on any node."""
        with self._mutex:
            self._d.barrier()
            self._catch_up()
            return self._machine.snapshot()

    def _catch_up(self) -> None:
        entries = self._log.read(after=self._applied)  # first, so that the snapshot has any that were deleted
        if self._d.get("compacted", 0) > self._applied:
            *progress, state = self._d["snapshot"]
            self._machine.restore(state)
            self._applied, self._results = progress
        for number, (name, command) in entries:
            if number > self._applied:
                try:
                    self._results[name] = (self._machine.apply(command), None)
                except MemoryError, OSError:
                    raise  # the other replicas may have succeeded, so this one must try again
                except Exception as error:  # noqa: BLE001 -- only the command's caller is told, and the log goes on
                    self._results[name] = (None, repr(error))
                self._applied = number

    def _compact(self) -> None:
        def store_if_newer(t: Transaction[str, Any]) -> None:
            if "snapshot" not in t or t["snapshot"][0] < self._applied:
                t["snapshot"] = (self._applied, self._results, self._machine.snapshot())

        def mark_compacted(t: Transaction[str, Any]) -> None:
            t["compacted"] = max(t.get("compacted", 0), self._applied)

        self._d.transact(store_if_newer)  # alone, because a transaction with several writes holds only 1 MiB
        self._d.transact(mark_compacted)
        self._d.delete_many([f"log/{number:016}" for number, _ in self._log.read() if number <= self._applied])


class Tickets(list[str]):
    def apply(self, buyer: str) -> int:
        self.append(buyer)
        return len(self)

    def snapshot(self) -> list[str]:
        return list(self)

    def restore(self, buyers: list[str]) -> None:
        self[:] = buyers


if __name__ == "__main__":
    with Cluster() as cluster:
        replicas = [Replica(d, f"node {i}", Tickets(), max_log=2) for i, d in enumerate(cluster)]
        print("ann gets ticket", replicas[0].execute("ann"))
        cluster.kill(0)
        print("the next buyers get", [replicas[1].execute(buyer) for buyer in ("bob", "eve", "joe")])
        cluster.restart(0)
        print("after its restart, node 0 has", Replica(cluster[0], "node 0", Tickets()).read())
