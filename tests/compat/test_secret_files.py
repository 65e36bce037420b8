"""Release 0.6.0 takes the encoding of a secret's file for a part of the secret."""

import json
import os
import subprocess
import sys

import pytest

from replidict.contrib.opened import open_dict
from tests.compat import old_release
from tests.support.clusters import free_addresses, wait_until
from tests.support.command import stdout_of
from tests.support.wire import SECRET

pytestmark = pytest.mark.slow

OLD = """
import sys
from replidict.contrib.opened import open_dict
path, old, new, file = sys.argv[1:]
with open_dict(path=path, address=old, peers=[new], secret_file=file):
    with open_dict(new, secret_file=file, timeout=100) as d:
        d["k"] = "v"
        sys.stdin.read()
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize(("encoding", "reverse"), [("utf-8-sig", False), ("utf-16", True)])
def test_a_cluster_with_such_a_file_can_be_upgraded(tmp_path, encoding, reverse):
    """With a secret file that has a byte order mark, members and programs of release 0.6.0 and of this one accept each
    other, whichever side opens the connection."""
    old, new = sorted(free_addresses(2), reverse=reverse)
    file = tmp_path / "secret"
    file.write_bytes(f"{SECRET}\r\n".encode(encoding))
    sources = old_release.sources("0.6.0")
    how = {"cwd": sources, "env": os.environ | {"PYTHONPATH": str(sources)}, "stdin": subprocess.PIPE}
    with (
        open_dict(path=tmp_path / "new", address=new, peers=[old], secret_file=file) as node,
        subprocess.Popen([sys.executable, "-c", OLD, tmp_path / "old", old, new, file], **how),
    ):
        wait_until(lambda: "k" in node, "the old program has written")
        [program] = json.loads(stdout_of(old, "clients", "--json", "--secret-file", file))["clients"]
        assert (program["release"], program["old_secret"]) == ("0.6.0", False)
