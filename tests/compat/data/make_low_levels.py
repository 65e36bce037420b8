"""Records data that later releases can't write, in `tests/compat/data/RELEASE/`. Run it once with a release, like
`make.py`, and with the names of the recordings as arguments.

`cluster` has the directories of three members that stopped at different log entries: `n2` early, `n1` after the last
acknowledged write, and `n0` by a kill, with one more entry. Release 1.3.3 is held at level 5 for that. `cluster_at_7`
is the same at level 7.

`lone_at_7` has the directory, a backup and the archive of a single node that 2.0.0 has held at level 7.

Only 1.3.3 makes the other two. `two_founders` is a cluster that has stayed at level 5, because its third founder never
appeared. `second_keys` has a directory and a backup in which adapters' entries have their deadlines in second keys.

The others have a file `expected.json`, with the level, what the release itself found in the dict, and any addresses.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

from make import ADDRESSES, VERSION, fill, held, pack

import replidict

MAX_LEVELS = {("1.3.3", "cluster"): 5, ("2.0.0", "cluster_at_7"): 7}
TIMEOUT = 10**9
"""The timeout of the adapters' entries, in seconds."""


def open_members(root: Path, count: int, **arguments: Any) -> list[Any]:
    return [
        replidict.ReplicatedDict(
            root / f"n{number}", address=own, peers=[each for each in ADDRESSES if each != own], **arguments
        )
        for number, own in enumerate(ADDRESSES[:count])
    ]


def fill_and_be_killed(root: Path) -> None:
    """Write through the leader, stop the members one after the other, and kill this process."""
    max_level = MAX_LEVELS.get((VERSION, root.name))
    arguments = {"options": replidict.Options(max_feature_level=max_level)} if max_level else {}
    first, second, *others = open_members(root, 2 if root.name == "two_founders" else 3, **arguments)
    first.wait_ready(30)
    time.sleep(3)  # the level rises
    first["early"] = 1
    if not first.status().is_leader:
        first.transfer_leadership(ADDRESSES[0])
    for third in others:
        third.barrier()
        third.close()
    fill(first)
    second.barrier()
    level = getattr(first.status(), "feature_level", 1)
    (root / "expected.json").write_text(json.dumps({"addresses": ADDRESSES, "level": level, "content": held(first)}))
    second.close()
    with suppress(replidict.OutcomeUnknown):
        first.add("none", "no change", timeout=0.2)
    os.kill(os.getpid(), signal.SIGKILL)


def store_with_second_keys(root: Path) -> None:
    """Store entries whose deadline is `TIMEOUT` seconds ahead, and a login whose deadline has passed already."""
    from django.conf import settings

    options = {"share": False, "max_feature_level": 5}
    backend = {"BACKEND": "replidict.contrib.django.ReplidictCache", "LOCATION": str(root / "d"), "OPTIONS": options}
    settings.configure(SECRET_KEY="test", CACHES={"default": backend}, SESSION_COOKIE_AGE=TIMEOUT)
    from django.contrib.sessions.backends.cache import SessionStore
    from django.core.cache import cache

    from replidict.contrib.cachelib import ReplidictCache

    def log_in(user: str) -> str:
        session = SessionStore()
        session["user"] = user
        session.save()
        return session.session_key

    sessions = {"valid": log_in("valid")}
    with mock.patch.object(time, "time", return_value=time.time() - TIMEOUT - 60):
        sessions["overdue"] = log_in("overdue")
    cache.set_many(dict.fromkeys(["read", "added", "touched late", "touched", "rewritten"], 1), TIMEOUT)
    ReplidictCache(cache._dict, default_timeout=TIMEOUT).inc("visits")
    (root / "sessions.json").write_text(json.dumps(sessions))
    cache._dict.backup(root / "backup.db")
    cache._dict.close()


def store_alone_at_7(root: Path) -> None:
    options = replidict.Options(max_feature_level=7)
    with replidict.ReplicatedDict(root / "d", archive=root / "archive", options=options) as d:
        fill(d)
        d.backup(root / "backup.db")
        (root / "expected.json").write_text(json.dumps({"level": d.status().feature_level, "content": held(d)}))


def record(name: str) -> None:
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary, name)
        if name == "second_keys":
            store_with_second_keys(root)
        elif name == "lone_at_7":
            store_alone_at_7(root)
        else:
            ended = subprocess.run([sys.executable, __file__, "--be-killed", root], check=False)
            assert ended.returncode == -signal.SIGKILL
        pack(name, root)


if __name__ == "__main__":
    if sys.argv[1] == "--be-killed":
        fill_and_be_killed(Path(sys.argv[2]))
    for name in sys.argv[1:]:
        record(name)
