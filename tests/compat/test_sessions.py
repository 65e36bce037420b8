"""Django sessions that are stored on a node of an earlier release."""

import subprocess
import sys

import pytest

from tests.compat.old_release import PEERS, ROOT, sources
from tests.support.clusters import free_addresses

OLD_NODE = """
import sys, replidict
assert replidict.__version__ == sys.argv[3]
with replidict.ReplicatedDict(sys.argv[1], address=sys.argv[2], timeout=60) as d:
    d.barrier()
    print("ready", flush=True)
    sys.stdin.read()
"""

LOG_OUT_DURING_A_SAVE = """
import sys
from contextvars import Context
import pytest
from django.conf import settings
options = {"connect": sys.argv[1], "timeout": 60}
backend = {"BACKEND": "replidict.contrib.django.ReplidictCache", "OPTIONS": options}
settings.configure(SECRET_KEY="test", CACHES={"default": backend})
from django.contrib.sessions.backends.base import UpdateError
from replidict.contrib.django import SessionStore

session = SessionStore()
session.create()
session["user"] = "ann"
session.save()
print(SessionStore(session.session_key).load())

def get_expiry_age():  # a save calls this between its read and its write
    Context().run(SessionStore(session.session_key).flush)
    return 600

session.get_expiry_age = get_expiry_age
with pytest.raises(UpdateError):
    session.save()
print(SessionStore(session.session_key).load())
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("release", PEERS)
def test_a_logout_holds_on_an_older_node(tmp_path, release):
    """A save needs no command that the earlier releases lack."""
    [address] = free_addresses(1)
    command = [sys.executable, "-c", OLD_NODE, tmp_path, address, release]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=sources(release), **pipes) as node:
        assert node.stdout.readline() == "ready\n"
        program = [sys.executable, "-c", LOG_OUT_DURING_A_SAVE, address]
        sessions = subprocess.check_output(program, cwd=ROOT, text=True, timeout=120)
    assert sessions.splitlines() == ["{'user': 'ann'}", "{}"]
