"""The manual's recipes for production: `peers` lists the machines, or `discover` with `voter_count` as their number."""

import re
import secrets
import subprocess
import sys
from contextlib import ExitStack

import pytest

from replidict import ReplicatedDict
from tests.support.clusters import free_addresses
from tests.support.serving import ROOT

NODE = """
import sys
from replidict import ReplicatedDict

path, address, secret, *peers = sys.argv[1:]
with ReplicatedDict(path, address=address, {arguments}) as d:
    print(d.wait_ready(timeout=120), flush=True)
    sys.stdin.read()
"""


def arguments_for_real_machines():
    """Return the arguments that the README gives for real machines, as source code."""
    [arguments] = re.findall(r", (peers=peers, secret=\w+)", (ROOT / "README.md").read_text())
    return arguments


@pytest.mark.slow
def test_five_machines_survive_the_loss_of_two(tmp_path):
    """Five nodes with the README's arguments still take writes after two voters are killed."""
    program = NODE.format(arguments=arguments_for_real_machines())
    peers = free_addresses(5)
    secret = secrets.token_hex(32)
    nodes = {}
    with ExitStack() as stack:
        for number, address in enumerate(peers):
            command = [sys.executable, "-c", program, tmp_path / str(number), address, secret, *peers]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            nodes[address] = stack.enter_context(process)
            stack.callback(process.kill)
        assert [node.stdout.readline() for node in nodes.values()] == ["True\n"] * 5

        d = stack.enter_context(ReplicatedDict.connect(peers, secret=secret, timeout=60))
        d["before"] = 1
        voters = [member.address for member in d.members() if member.voter]
        for address in voters[:2]:
            nodes[address].kill()
            nodes[address].wait()
        d["after"] = 2
        assert d.snapshot() == {"before": 1, "after": 2}


def test_the_guide_has_the_arguments_of_the_readme():
    """The page to which the README sends its readers opens the dict in the same way."""
    assert arguments_for_real_machines() in (ROOT / "docs/operations/members.md").read_text()


@pytest.mark.parametrize("name", ["deploy/machine.yaml", "docs/operations/members.md", "docs/operations/runbook.md"])
def test_each_listed_machine_has_a_vote_and_the_same_port(name):
    """Each command, unit, URL and configuration lists as many machines as it has voters, all with port 9001."""
    text = (ROOT / name).read_text()
    [(machines, voter_count)] = re.findall(r"discover(.*:\d.*)\s*\W*voter.count\W+(\d+)", text)
    assert re.findall(r":(\d+)", machines) == ["9001"] * int(voter_count)


def test_no_recipe_computes_the_voter_count():
    """The length of `discover` is 1 for a DNS name, and 2 for a list of the other machines."""
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("replidict/contrib/**/*.py")]
    assert [file for file in files if re.search(r"voter_count\W+len\(", file.read_text())] == []
