"""If a bug makes a log entry fail on every node, the error and the runbook lead to a working cluster."""

import re
import shlex
from contextlib import closing
from pathlib import Path

import pytest

from replidict import Options, ReplicatedDict, ReplidictError, StorageError
from replidict.fsm.key_map import KeyMap
from tests.support.clusters import free_addresses, wait_until
from tests.support.command import stdout_of
from tests.support.restores import ALL, Machines

pytestmark = pytest.mark.slow

RUNBOOK = (Path(__file__).parents[2] / "docs/operations/runbook.md").read_text()


def follow_runbook(log, subcommand, path, address):
    """Run a command from the section that the logged error names, with the revision that it names."""
    revision, heading = re.search(r'--at (\d+), as the runbook shows under "(.*?)"', log).groups()
    section = RUNBOOK.partition(f"## {heading}\n")[2].replace("\\\n", "")
    command = re.search(rf"replidict ({subcommand} .*)", section)[1]
    command = command.replace("REVISION", revision).replace("ADDRESS", address)
    command = command.replace("/var/lib/replidict/node", shlex.quote(str(path)))
    stdout_of(address, *shlex.split(command))


def test_the_way_back_keeps_every_acknowledged_write(tmp_path, monkeypatch, caplog):
    """The bug is still there afterwards. The nodes need no history for this."""
    store = KeyMap.store
    monkeypatch.setattr(KeyMap, "store", lambda self, key, *rest: 1 / 0 if key == "bad" else store(self, key, *rest))
    with closing(Machines(tmp_path)) as machines:
        machines.arguments["options"] = Options(snapshot_retain=0)
        machines.create_cluster()
        machines.nodes[1]["last"] = True
        with pytest.raises(ReplidictError):
            next(d for d in machines.nodes.values() if d.status().is_leader).add("bad", True)
        wait_until(lambda: "could not be applied" in caplog.text, "a node has logged the error")
        first = next(number for number, d in machines.nodes.items() if d.status().role == "stopped")

        machines.stop(*ALL)
        for path in map(machines.path, ALL):
            path.rename(f"{path}.stopped")
        with pytest.raises(StorageError, match="--at 2,"):
            ReplicatedDict.restore(f"{machines.path(first)}.stopped", tmp_path / "latest")
        follow_runbook(caplog.text, "restore", machines.path(first), machines.addresses[first])
        for number in (first, *{*ALL} - {first}):
            machines.start(number)
        machines.nodes[2]["new"] = True
        machines.assert_one_cluster("old", "last", "new")


def test_the_keys_can_be_copied_if_the_bug_is_in_an_expiry(tmp_path, monkeypatch, caplog):
    """A restored node would stop again, because the key would expire again."""
    monkeypatch.setattr(KeyMap, "remove_all", lambda self, keys, *rest: keys and 1 / 0)
    with ReplicatedDict(tmp_path / "node.stopped") as d:
        d["kept"] = True
        d.set("bad", True, ttl=0.2)
        wait_until(lambda: "could not be applied" in caplog.text, "the node has logged the error")
    [address] = free_addresses(1)
    with ReplicatedDict(tmp_path / "node", address=address) as d:
        follow_runbook(caplog.text, "revert", tmp_path / "node", address)
        assert d.snapshot(linearizable=True) == {"kept": True}
