"""Django sessions that an earlier release has stored, or that are stored on its node."""

import subprocess
import sys

import pytest

from tests.compat.old_release import ROOT, sources
from tests.support.clusters import free_addresses

SETUP = """
import sys, time
from django.conf import settings
backend = {"BACKEND": "replidict.contrib.django.ReplidictCache", "LOCATION": sys.argv[1], "OPTIONS": {"share": False}}
settings.configure(SECRET_KEY="test", CACHES={"default": backend}, SESSION_COOKIE_AGE=600)
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache
"""

STORE = """
for user, seconds in {"short": 600, "long": 7200, "renewed": 600, "leaves": 7200}.items():
    session = SessionStore()
    session["user"] = user
    session.set_expiry(seconds)
    session.save()
    print(session.session_key)
assert cache._dict.status().feature_level == 5 and len(cache._dict) == 8
"""

USE = """
from tests.support.clusters import wait_until
keys, real_time = sys.argv[2:], time.time

def show_after(downtime):
    time.time = lambda: real_time() + downtime
    print(*(SessionStore(key).get("user", "-") for key in keys))

wait_until(lambda: cache._dict.status().feature_level >= 6, "the upgrade")
show_after(400)
SessionStore(keys[2]).save()
SessionStore(keys[3]).flush()
for downtime in (601, 1100, 7201):
    show_after(downtime)
"""


@pytest.mark.exhaustive
def test_sessions_stay_valid_and_end_in_time(tmp_path):
    """Django sessions that release 0.5.0 stored stay valid after the upgrade, and expire on time. Only the wall clock
    advances here, as during an outage of all machines."""

    def run(tree, program, *arguments):
        command = [sys.executable, "-c", SETUP + program, tmp_path / "d", *arguments]
        return subprocess.check_output(command, cwd=tree, text=True, timeout=120).splitlines()

    # `STORE` creates four sessions: "short" and "renewed" for 600 seconds, "long" and "leaves" for 7200. `USE` prints
    # those that exist after 400, 601, 1100 and 7201 seconds. At 400, it renews "renewed" and ends "leaves".
    keys = run(sources("0.5.0"), STORE)
    assert run(ROOT, USE, *keys) == ["short long renewed leaves", "- long renewed -", "- long - -", "- - - -"]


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
@pytest.mark.parametrize("release", ["0.5.0", "1.3.2"])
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
