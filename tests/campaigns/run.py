"""Runs a campaign whose load is generated in the nodes' own processes."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.campaigns.account import Account
from tests.campaigns.faults import Busyness, Faults, Trouble
from tests.campaigns.work import Journals
from tests.processes import Died, Network, Process, Refused, equal_copies, processes, start_all

WORK = "tests.campaigns.work"


@contextmanager
def campaign_of(
    module: str, root: Path, journals: Path, *, work: dict[str, Any] | None = None, **arguments: Any
) -> Iterator[list[Process]]:
    """Start three nodes. Each process runs the loops of `module` whenever it is started."""
    journals.mkdir()
    on_open = [[WORK, "begin", str(journals), module, work or {}]]
    with processes(root, 3, on_open=on_open, **arguments) as nodes:
        yield nodes


class Campaign:
    """Three nodes that run the loops of one module, with fault injection and the checks at the end."""

    def __init__(
        self,
        module: str,
        root: Path,
        seed: int,
        say: Callable[[str], None],
        lasting: Sequence[float],
        *,
        options: dict[str, Any] | None = None,
        work: dict[str, Any] | None = None,
    ) -> None:
        """`lasting`: the possible durations of a fault, in seconds. `options` are the nodes' `Options`; `work` is
        passed to the module's `loops`."""
        self.account, self.rng, self.journals, self.elapsed = Account(), random.Random(seed), root / "journals", 0.0
        with ExitStack() as stack:
            self._busy = stack.enter_context(Busyness())
            network = stack.enter_context(Network(3))
            self.nodes = stack.enter_context(
                campaign_of(module, root, self.journals, network=network, options=options or {}, work=work)
            )
            self.faults = Faults(self.nodes, network, self.rng, lasting)
            self._trouble = Trouble(self.nodes, self.faults, self.account, say)
            self._open = stack.pop_all()

    def __enter__(self) -> Campaign:
        return self

    def __exit__(self, *exception: object) -> None:
        self._open.close()

    def run(self, seconds: float, plan: Sequence[str]) -> dict[str, Any]:
        """Inject the faults of `plan`, or random ones for `seconds` if it is empty. Returns the dict's content at the
        end."""
        for _ in self._trouble.plan(seconds, plan, self.rng):
            pass
        self.elapsed = time.monotonic() - self._trouble.start
        return finish(self.nodes, self.account)

    def summary(self, noted: Journals, figures: dict[str, Any]) -> dict[str, Any]:
        """Return `figures` and what every campaign reports."""
        return {
            "seconds": round(self.elapsed, 1),
            **figures,
            "faults": self._trouble.summary(),
            "errors": noted.errors(),
            "machine": self._busy.summary(),
            "violations": self.account.violations[:20],
        }


def finish(nodes: list[Process], account: Account, settle: float = 0.0) -> dict[str, Any]:
    """Stop the loops that write, wait `settle` seconds, and stop the watchers. Returns the dict's content. Any error is
    recorded as a violation."""
    content: dict[str, Any] = {}
    try:
        start_all(nodes)
        stop(nodes, account, watchers=False)
        time.sleep(settle)
        content = equal_copies(nodes)
        stop(nodes, account, watchers=True)
    except (AssertionError, Died, Refused) as error:
        account.violated(f"{type(error).__name__}: {error}")
    return content


def stop(nodes: list[Process], account: Account, *, watchers: bool) -> None:
    """Stop the watchers, or all other loops."""
    for asked in [node.submit("run", WORK, "stop", watchers) for node in nodes]:
        account.violations += asked.result(90).result()
