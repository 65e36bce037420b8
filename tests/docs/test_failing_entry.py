"""If a bug makes a log entry fail on every node, the error and the runbook lead to a working cluster."""

import re
import shlex
from contextlib import closing
from pathlib import Path

import pytest

from replidict import ReplidictError
from replidict.fsm.key_map import KeyMap
from tests.support.clusters import wait_until
from tests.support.command import run
from tests.support.restores import ALL, Machines

pytestmark = pytest.mark.slow

RUNBOOK = (Path(__file__).parents[2] / "docs/operations/runbook.md").read_text()


def test_the_way_back_keeps_every_acknowledged_write(tmp_path, monkeypatch, caplog):
    """The bug is still there afterwards."""
    store = KeyMap.store
    monkeypatch.setattr(KeyMap, "store", lambda self, key, *rest: 1 / 0 if key == "bad" else store(self, key, *rest))
    with closing(Machines(tmp_path)) as machines:
        machines.create_cluster()
        machines.nodes[1]["last"] = True
        with pytest.raises(ReplidictError):
            next(d for d in machines.nodes.values() if d.status().is_leader).add("bad", True)
        wait_until(lambda: "could not be applied" in caplog.text, "a node has logged the error")
        first = next(number for number, d in machines.nodes.items() if d.status().role == "stopped")
        revision, heading = re.search(r'--at (\d+), as the runbook shows under "(.*?)"', caplog.text).groups()

        machines.stop(*ALL)
        for path in map(machines.path, ALL):
            path.rename(f"{path}.stopped")
        section = RUNBOOK.partition(f"## {heading}\n")[2].replace("\\\n", "")
        command = re.search(r"replidict (restore .*)", section)[1]
        command = command.replace("REVISION", revision).replace("ADDRESS", machines.addresses[first])
        command = command.replace("/var/lib/replidict/node", shlex.quote(str(machines.path(first))))
        restored = run("", *shlex.split(command))
        assert restored.exit_code == 0, restored.output
        for number in (first, *{*ALL} - {first}):
            machines.start(number)
        machines.nodes[2]["new"] = True
        machines.assert_one_cluster("old", "last", "new")
