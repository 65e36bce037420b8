"""What attached and connected processes have in common: how their copy starts, and what a forked child does.

A forked child makes its own connection and copy. Locks and leases stay with the parent.
"""

from collections.abc import Callable
from typing import override

from replidict.client.link import NodeLink
from replidict.client.partial_copy import PartialCopy
from replidict.client.remote_copy import RemoteCopy
from replidict.errors import ReplidictError
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import Codec
from replidict.local_copy.runner import ThreadRunner
from replidict.options import Options
from replidict.runtime.threads import clock, in_node_thread
from replidict.signals import reraise_if_from_signal
from replidict.status import Status

FIRST_REPORT = 1.0
"""How long `status` waits for the node's first report, in seconds. It usually takes about a millisecond."""


class RemoteRunner(ThreadRunner):
    """Runs a `RemoteCopy`, which is loaded when it is first used."""

    copy: RemoteCopy
    exit_order = 0  # before the nodes of this process, which may serve it
    always_closes_session = True

    def __init__(
        self,
        name: str,
        codec: Codec,
        options: Options,
        timeout: float,
        link: Callable[[StateMachine], NodeLink],
        prefixes: tuple[str, ...] | None,
    ) -> None:
        """`name` identifies the dict in errors and warnings. `prefixes` are those to copy, or None for all keys."""
        super().__init__(name)
        self._timeout = timeout
        if prefixes is None:
            self.copy = RemoteCopy(codec, options, self._wake, link)
        else:
            self.copy = PartialCopy(codec, options, self._wake, link, prefixes)
        self.copy.timeout = timeout
        self._prepare()

    @override
    def _prepare(self) -> None:
        """Create everything that a forked child needs anew."""
        self._report_by: float | None = None
        super()._prepare()

    @property
    def address(self) -> str:
        """The last known address of the node."""
        return self.copy.link.address

    def status(self) -> Status:
        """Return the last status that the node reported. If this is the first use of the dict, wait briefly for one."""
        link = self.copy.link
        if link.last_status is None and self.copy.failure is None and not in_node_thread():
            self._wake()
            self._report_by = self._report_by or clock() + FIRST_REPORT
            link.reported.wait(self._report_by - clock())
        return self.copy.status()

    @override
    def _start(self) -> None:
        try:
            super()._start()
        except (RuntimeError, OSError) as error:
            reraise_if_from_signal()
            raise ReplidictError(f"{self._name}: no thread can be started: {error}") from error

    @override
    def after_fork(self) -> None:
        super().after_fork()
        self.copy.restart_after_fork(self._wake)
        self._prepare()
        if self._closing:
            self.close()
