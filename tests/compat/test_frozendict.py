"""A node of release 2.0.0 never meets a `frozendict`."""

import subprocess
import sys

import pytest
from click.testing import CliRunner

from replidict import NotCommitted, ReplicatedDict
from replidict.cli.main import main
from tests.compat.old_release import sources
from tests.support.clusters import free_addresses
from tests.support.wire import SECRET

KEY = frozendict(a=1)

NODE = """
import sys, replidict
with replidict.ReplicatedDict(sys.argv[1], address=sys.argv[2], secret=sys.argv[3], timeout=60) as d:
    print(d.create_token("app", write="app/"), flush=True)
    sys.stdin.read()
    print(dict(d.items()))
"""


@pytest.mark.exhaustive
def test_programs_and_the_command_send_none_to_an_old_node(tmp_path):
    """Such a node would store a token's value unread, and fail a read of such a key."""
    [address] = free_addresses(1)
    arguments = [sys.executable, "-c", NODE, tmp_path, address, SECRET]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(arguments, cwd=sources("2.0.0"), text=True, **pipes) as node:
        token = node.stdout.readline().strip()
        with ReplicatedDict.connect(address, secret=SECRET, copy=False, timeout=60) as d:
            d["app/k"] = 1
            assert d.get_many([KEY, "app/k"]) == {"app/k": 1} and d.transact(lambda t: t.get(KEY)) is None
        with ReplicatedDict.connect(address, token=token, timeout=60) as d, pytest.raises(NotCommitted, match="level"):
            d["app/k"] = KEY
        command = ["set", "--literal", "app/k", repr(KEY), "--node", address]
        refused = CliRunner().invoke(main, command, env={"REPLIDICT_TOKEN": token})
        assert refused.exit_code and "knows no frozendict" in refused.output
        assert node.communicate(timeout=60)[0] == "{'app/k': 1}\n"
