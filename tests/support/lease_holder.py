"""A process that holds leases and locks, without a thread, a network or real time."""

from random import Random
from types import SimpleNamespace

import pytest

from replidict.api.locks import lock_spec
from replidict.errors import ClosedError
from replidict.fsm import commands as cmd
from replidict.local_copy import leases, locks
from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.leases import do_nothing
from replidict.local_copy.proposals import Write, result_of
from replidict.options import Options
from replidict.version import LEVEL
from tests.support.state_machine import apply_next, apply_operation, new_state_machine
from tests.support.storage import put

TTL = 30
TRUSTED = 27
"""For how many seconds a process trusts a lease of `TTL` seconds."""

LOCK = lock_spec("x", TTL, shared=False, info="")


class LeaseHolder(DictCopy):
    """A copy with a real state machine. The test moves its clock, and decides when its commands are committed."""

    is_empty = is_starting = status = round_trips = slow_link = idle_until = is_due = None

    def __init__(self):
        self.now = 0.0
        self.sent = []
        self.wakeups = []
        """The state of a request, for each time that its caller was woken."""
        forwarding = SimpleNamespace(route=lambda: 1, send=self._send, has_room=lambda size: True)
        consensus = SimpleNamespace(
            clock=lambda: self.now, rng=Random(1), address="a:1", forwarding=forwarding, state=SimpleNamespace(leader=1)
        )
        self.feature_level = SimpleNamespace(current=LEVEL)
        super().__init__(new_state_machine(), consensus, self.feature_level, Options(), do_nothing)
        apply_next(self.machine, cmd.encode(cmd.RaiseLevel(LEVEL)))
        self.write(put("opens the session", 1))

    def _send(self, command):
        self.sent.append(command)
        return True

    def step(self):
        self.locks.step()
        if self.leases.changed or self.leases.due <= self.now:
            self.leases.step()
        self.proposals.step()

    def stop(self, failure=None):
        self.proposals.stop(failure or ClosedError("the node has stopped"))
        self.leases.stop("the node has stopped")

    def commit(self):
        """Apply a `Tick`, and the commands that were sent."""
        self.sent.insert(0, cmd.encode(cmd.Tick(round(1000 * self.now))))
        while self.sent:
            self.on_outcome(apply_next(self.machine, self.sent.pop(0)))
        self.on_changes(self.machine.take_changes())

    def install_snapshot(self, *operations):
        """Skip to the state after the commands that were sent, and after these operations of another process."""
        while self.sent:
            apply_next(self.machine, self.sent.pop(0))
        for operation in operations:
            apply_operation(self.machine, operation)
        self.machine.take_changes()
        self.on_snapshot_installed()

    def settle(self):
        """Step and commit until the process has nothing more to send."""
        for _ in range(20):
            self.step()
            self.commit()
            if not self.proposals.busy:
                return
        pytest.fail("the process keeps sending")

    def run_for(self, seconds):
        """Let time pass while the cluster answers at once."""
        for _ in range(seconds):
            self.now += 1
            self.settle()

    def elsewhere(self, operation):
        """Apply an operation of another process, and return its result."""
        result = apply_operation(self.machine, operation)
        self.on_changes(self.machine.take_changes())
        return result

    def write(self, operation):
        """Apply an operation of this process, and return its result or raise its error."""
        write = Write(operation, 1, do_nothing)
        self.proposals.submit(write)
        self.settle()
        return result_of(write)

    def fail_next(self, error, *, is_applied=False):
        """Answer the next write with an error, as soon as it is submitted."""

        def intercept(write):
            self.proposals.intercept = None
            if is_applied:
                self.elsewhere(write.operation)
            write.sent = True
            write.error = error
            write.done()
            return True

        self.proposals.intercept = intercept

    def lease(self, ttl=TTL):
        """Return a lease that has been granted."""
        lease, _ = self.leases.ask(ttl)
        self.settle()
        return lease

    def ask(self, spec=LOCK, *, wait=True):
        """Queue a request for a lock or job, and return it."""
        request = self.locks.request(spec, lambda: self.wakeups.append(request.state))
        self.locks.ask(request, spec, wait)
        return request

    def answered(self, spec=LOCK, *, wait=True):
        """Return a request that the cluster has answered."""
        request = self.ask(spec, wait=wait)
        self.settle()
        return request

    @property
    def open_leases(self):
        """The ids of all leases in the cluster."""
        return set(self.machine.coordination.leases.open)

    @property
    def holders(self):
        """The numbers of all requests that hold a lock in the cluster."""
        return [ticket.request for _, ticket, _ in locks.holders_in(self.machine, None)]


def isolated_holder(monkeypatch):
    """Return a holder that ignores real pauses, and runs the callbacks of lost locks in the calling thread."""
    monkeypatch.setattr(leases, "blame_pause", do_nothing)
    monkeypatch.setattr(locks, "start_program_thread", lambda run, name, daemon: run())
    return LeaseHolder()
