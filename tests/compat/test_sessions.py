"""Django sessions that release 0.5.0 has stored, with their deadlines in second keys."""

import subprocess
import sys

import pytest

from tests.compat.old_release import ROOT, sources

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
