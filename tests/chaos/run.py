"""Runs a chaos test whose load is generated in the nodes' own processes."""

import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

from tests.chaos.account import Account
from tests.chaos.faults import Faults
from tests.chaos.loops import Busyness
from tests.chaos.work import read
from tests.support.processes import Network, equal_copies, processes, start_all

WORK = "tests.chaos.work"


class ChaosTest(Account):
    """Three nodes that run the loops of one module. After the `with` block, `noted` has their journals."""

    def __init__(
        self,
        module: str,
        root: Path,
        seed: int = 0,
        lasting: Sequence[float] = (),
        options: dict[str, Any] | None = None,
        **work: object,
    ) -> None:
        """`seed` and `lasting` are for `faults`. Without `lasting`, there are no proxies between the nodes. `options`
        are the nodes' `Options`. `work` is passed to the module's `begin`."""
        self._journals = root / "journals"
        self._journals.mkdir()
        on_open = [[WORK, "begin", str(self._journals), module, work]]
        with ExitStack() as stack:
            self._busy = stack.enter_context(Busyness())
            network = stack.enter_context(Network(3)) if lasting else None
            self.nodes = stack.enter_context(processes(root, network=network, options=options, on_open=on_open))
            self._open = stack.pop_all()
        super().__init__()
        self.faults = Faults(self, self.nodes, network, seed, lasting)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._open.close()
        self.noted = read(self._journals)
        self.violations += self.noted.broken()

    def finish(self, settle: float = 0.0) -> dict[str, Any]:
        """Stop the loops that write, wait `settle` seconds, and stop the watchers. Returns the dict's content."""
        self._seconds = self.elapsed
        content: dict[str, Any] = {}
        with self.failures_are_violations():
            start_all(self.nodes)
            self._stop(watchers=False)
            time.sleep(settle)
            content = equal_copies(self.nodes)
            self._stop(watchers=True)
        return content

    def _stop(self, *, watchers: bool) -> None:
        for asked in [node.submit("run", WORK, "stop", watchers) for node in self.nodes]:
            self.violations += asked.result(90).result()

    def summary(self, figures: dict[str, Any]) -> dict[str, Any]:
        """Return `figures` and what every chaos test reports."""
        self.errors = [call.error for call in self.noted.calls if call.error is not None]
        usual = {"faults": self.faults.summary(), "machine": self._busy.summary()}
        return super().summary({"seconds": round(self._seconds, 1), **figures, **usual})
