"""`replidict usage` and `replidict clients`."""

import json
import os
import re
import socket
import sys
from contextlib import ExitStack

import pytest

from replidict import DictFull, Options, ReplicatedDict
from replidict.client import link
from replidict.version import __version__
from tests.support.clusters import cluster, free_addresses, wait_until
from tests.support.command import run, stdout_of
from tests.support.serving import ROOT

NEW = "the new secret, which is long enough"
OLD = "the old secret, which is long enough"


def test_usage_shows_the_largest_prefixes_as_text(tmp_path):
    """`usage` lists the largest prefixes first, escapes control characters, and sums up the rows that don't fit. With
    `--json`, it lists every row."""
    with cluster(tmp_path, 1) as [node]:
        assert json.loads(stdout_of(node, "usage", "--json")) == {"usage": []} and stdout_of(node, "usage").startswith(
            "PREFIX"
        )
        node.update({"\x1b[2J\n/1": bytes(90_000), "top": bytes(900)} | {f"{n}/key": 0 for n in range(100, 150)})
        _, first, second, *_, last = stdout_of(node, "usage").splitlines()
        assert first.split()[:5] == [r"'\x1b[2J\n/'", "1", "88.2", "KiB", "86%"] and second.startswith("'' ")
        assert last == "and 12 more, with 12 keys and 3.1 KiB: --json lists them all"
        assert len(json.loads(stdout_of(node, "usage", "--json"))["usage"]) == 52
        [row] = json.loads(stdout_of(node, "usage", "100/", "--json"))["usage"]
        assert row == {"prefix": "100/", "keys": 1, "used_bytes": 268}


def test_usage_says_what_a_row_and_its_quota_cover(tmp_path):
    """`usage` marks a row that has only the remaining keys of a prefix as "(other keys)", and says which quota each row
    falls under."""
    with cluster(tmp_path, 1) as [node]:
        node.update({"cache/pages/1": bytes(9000), "cache/version": 1, "user:1": 1})
        node.set_quota("cache/", 2**20, evict=True)
        node.set_quota("", 2**21)

        def rows(prefix):
            """Return the first and the fifth column of each row: the prefix and its quota."""
            return [re.split("  +", line)[::4] for line in stdout_of(node, "usage", prefix).splitlines()[1:]]

        assert rows("") == [["cache/", "1.0 MiB, evicts"], ["'' (other keys)", "under ''"]]
        assert rows("cache/") == [["cache/pages/", "under cache/"], ["cache/ (other keys)", "under cache/"]]
        assert rows("cache/pages/") == [["cache/pages/", "under cache/"]]


def test_the_quota_of_a_longer_prefix_is_pointed_out(tmp_path):
    """`usage` and `quota set` point out quotas on longer prefixes. A quota on `pages/` doesn't cover keys that have
    their own under `pages/plain/`."""
    with cluster(tmp_path, 1) as [node]:
        node["pages/plain/1"] = bytes(9000)
        node.set_quota("pages/plain/", 2**20, evict=True)
        assert "on pages/plain/" in stdout_of(node, "usage")
        assert not run(node, "quota", "set", "pages/pickle/", "1MiB").stderr
        assert "on 2 longer prefixes" in stdout_of(node, "usage")
        assert "9.1 KiB under 'pages/plain/'" in run(node, "quota", "set", "pages/", "1MiB", "--evict").stderr


def test_clients_counts_the_keys_written_and_not_the_upkeep_of_locks(tmp_path):
    """`clients` counts each key that a program writes, but not its lock operations. So a bulk writer ranks above a
    program that has only held a lock for a long time."""
    with (
        cluster(tmp_path, 1) as [node],
        ReplicatedDict.connect(node.status().address, copy=False, timeout=60) as d,
        d.lock("name"),
    ):
        d.update(dict.fromkeys(range(100)))
        d.set("timed", 1, ttl=600)
        d.queue("jobs/").put("job")
        del d[0]
        assert [each["writes"] for each in json.loads(stdout_of(node, "clients", "--json"))["clients"]] == [103]


@pytest.mark.slow
def test_clients_lists_the_programs_of_all_members(tmp_path, monkeypatch):
    """`clients` lists the programs that are connected to any member, with their credentials and their counts of reads
    and writes. It names a member that is down, and then exits with status 6."""
    with cluster(tmp_path, secret=[NEW, OLD]) as nodes, ExitStack() as stack:
        addresses = [node.status().address for node in nodes]

        def connect(number, name, **credentials):
            monkeypatch.setattr(link, "program_name", lambda: name)
            return stack.enter_context(ReplicatedDict.connect(addresses[number], copy=False, timeout=60, **credentials))

        def listed():
            return json.loads(run(nodes[0], "clients", "--json", REPLIDICT_SECRET=NEW).stdout)

        # The reader has the old secret, and an escape sequence in its name. The writer has a token.
        reader = connect(0, "reader\x1b[2J", secret=OLD)
        writer = connect(1, "writer", token=nodes[1].create_token("billing", write=["billing/"]))
        for number in range(20):
            writer["billing/key"] = number
            reader.get("billing/key")
        first, second = listed()["clients"]
        assert first.pop("reads") < 20 <= second["reads"] and second["writes"] == 0 and listed()["missing"] == []
        expected = {"name": "writer", "node": addresses[1], "release": __version__, "token": "billing"}
        assert first == expected | {"old_secret": False, "writes": 20}
        assert (second["node"], second["token"], second["old_secret"]) == (addresses[0], None, True)

        # With one member down, the programs of the other two are still listed.
        nodes[2].close()
        done = run(nodes[0], "clients", REPLIDICT_SECRET=NEW)
        _, first, second = done.stdout.splitlines()
        assert "token billing" in first and "old secret" in second and second.startswith("reader?[2J")
        assert done.exit_code == 6
        assert f"the programs of {addresses[2]} are missing: no connection" in done.stderr
        assert [each["node"] for each in listed()["missing"]] == [addresses[2]]
        reader.close()
        wait_until(lambda: len(listed()["clients"]) == 1, "the reader has gone")


@pytest.mark.slow
def test_clients_lists_attached_programs(tmp_path, monkeypatch):
    """`clients` lists a program that shares the node by its host, process id and script, without its arguments."""
    monkeypatch.setattr(sys.modules["__main__"], "__spec__", None)
    monkeypatch.setattr(sys, "argv", ["/srv/shop/manage.py", "--password=secret"])
    with ReplicatedDict(tmp_path, address=free_addresses(1)[0], share=True, timeout=60) as d:
        d["key"] = 1
        [found] = json.loads(stdout_of(d, "clients", "--json"))["clients"]
    assert (found["name"], found["writes"]) == (f"{socket.gethostname()}:{os.getpid()} manage.py", 1)


def test_the_runbooks_three_commands_contain_a_program(tmp_path):
    """The three commands in the runbook's section "The dict is full" work on a full dict: they find the prefix and the
    program, and set a quota. Afterwards, writes succeed again."""
    section = (ROOT / "docs/operations/runbook.md").read_text().partition("## The dict is full")[2].partition("##")[0]
    commands = re.findall(r"^\$ replidict (.*)", section.replace("50MiB", "200KiB"), re.MULTILINE)
    with (
        cluster(tmp_path, 1, options=Options(max_dict_bytes=2**20)) as [node],
        ReplicatedDict.connect(node.status().address, copy=False, timeout=60) as d,
    ):
        wait_until(lambda: node.status().max_dict_bytes, "the dict has its limit")
        with pytest.raises(DictFull):
            for number in range(30):
                d[f"cache/{number}"] = bytes(50_000)
        prefix, program, _ = (stdout_of(node, *command.split()).splitlines()[1] for command in commands)
        assert prefix.startswith("cache/ ") and program.startswith(link.program_name())
        d.update(dict.fromkeys(["cache/new", "sessions/new"], bytes(50_000)))
        assert "200.0 KiB, evicts" in stdout_of(node, "usage")
