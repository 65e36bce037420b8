"""Makes `tests/compat/data/RELEASE/`: files that a release has written. Run once, with that release, from the project's
root:

    git archive COMMIT replidict | tar -x -C SOME_DIRECTORY
    PYTHONPATH=SOME_DIRECTORY python tests/compat/data/make.py

`closed` is the directory of a node that was closed, with an automatic snapshot in it. `killed` is that of a node that
was killed; its log has entries that its tables lack. `member` is that of a member of a cluster of three. `backup` is a
backup. From 0.4.0 on, `export` is an export of that cluster, and `codec` is the directory of a program with a custom
codec. From 0.5.0 on, `archive` is what `archive=` has uploaded. From 0.6.0 on, all have quotas and a Celery
backlog.

`expected.json` has what the release itself found in each: keys, values and revisions, in order.
"""

import datetime as dt
import decimal
import json
import os
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import replidict

VERSION = getattr(replidict, "__version__", "0.1.0")
HERE = Path(__file__).parent / VERSION
IS_FROM_0_4 = hasattr(replidict.ReplicatedDict, "connect")
IS_FROM_0_5 = hasattr(replidict, "Archive")
IS_FROM_0_6 = hasattr(replidict, "Quota")
ADDRESSES = [f"127.83.17.5:{port}" for port in (20000, 20001, 20002)]


@dataclass
class User:
    name: str
    born: dt.date
    roles: list[str]


ANN = User("Ann", dt.date(1990, 1, 2), ["admin"])


class Json:
    def encode(self, value: Any) -> bytes:
        return json.dumps(value).encode()

    def decode(self, data: bytes) -> Any:
        return json.loads(data)


def fill(d: Any) -> None:
    """Write keys and values of all types, with all kinds of writes."""
    d.update({
        "none": None, "bool": True, "int": -7, "large": 2**80, "float": 1.5, "text": "äöü€", "bytes": b"\x00\xff",
        "bytearray": bytearray(b"abc"), "tuple": (1, (2, "x")), "list": [1, [2], {"k": "v"}], "dict": {1: 2, "a": []},
        "set": {1}, "frozenset": frozenset({2}), "decimal": decimal.Decimal("1.20"), "uuid": uuid.UUID(int=7),
        "datetime": dt.datetime(2026, 11, 25, 13, 30, tzinfo=dt.UTC), "date": dt.date(2026, 11, 25),
        "time": dt.time(13, 30), "timedelta": dt.timedelta(days=1, seconds=2),
    })  # fmt: skip
    d[1], d[("a", 2)], d[b"key"], d[2.5] = "one", "tuple", "bytes", "float"
    d["gone"] = 1
    del d["gone"]
    d["last"] = 1
    assert d.popitem() == ("last", 1)
    assert d.setdefault("int", 8) == -7
    assert d.compare_and_set("int", -7, -8)
    assert d.replace("text", "ä", revision=d.versioned("text").revision)
    assert not d.add("none", 1)
    for number in range(300):
        d[f"many{number % 20}"] = number
    if hasattr(d, "queue"):
        d["stored apart"] = "x" * 17_000
        d.set("expiring", 1, ttl=10**9)
        jobs, events = d.queue("jobs/"), d.stream("events/", keep=2)
        jobs.put("tried")
        jobs.get().give_back()
        jobs.put("plain")
        jobs.put("urgent", priority=-1)
        jobs.put("delayed", delay=10**6)
        for number in range(3):
            events.append(number)
    if IS_FROM_0_4:
        mail = d.queue("mail/")
        mail.put("bad")
        mail.get().fail("bounced")
        mail.put("once", unique="u")
        d.sub("users/", type=User)["ann"] = ANN
    if IS_FROM_0_5:
        d.create_token("web", read="flags/", write="web/")
    if IS_FROM_0_6 and d.status().feature_level >= 6:
        d.set_quota("cache/", 5000, evict=True)
        d.set_quota("orders/", 5000)
        for number in range(10):
            d[f"cache/{number}"] = "x" * 1000
        with celery_app(d) as app:
            app.send_task("add", (1, 2), task_id="plain", priority=5)
            app.send_task("add", (3, 4), task_id="urgent", priority=0)
            app.send_task("add", (5, 6), task_id="mail", queue="mail")
            app.backend.store_result("finished", 42, "SUCCESS")


@contextmanager
def celery_app(d: Any) -> Iterator[Any]:
    """Yield a Celery application that has this node as its broker and backend."""
    from celery import Celery
    from kombu import pools

    from replidict.api.internals import let_attach
    from replidict.contrib.opened import close_all

    let_attach(d)
    url = f"replidict://{d._core.runner.path}?timeout=60"
    with Celery(broker=url, backend=url, set_as_current=False, result_expires=None) as app:
        yield app
    pools.reset()
    close_all()


def held(d: Any) -> list[list[Any]]:
    """Return keys, values and revisions, in order."""
    return [[repr(key), repr(value), d.versioned(key).revision] for key, value in d.items()]


def pack(name: str, directory: Path) -> None:
    """Archive a directory or a file."""
    with tarfile.open(HERE / f"{name}.tar.gz", "w:gz") as tar:
        tar.add(directory, arcname=name, filter=lambda info: None if info.name.endswith(("lock", "-shm")) else info)


def main() -> None:
    HERE.mkdir(exist_ok=True)
    expected: dict[str, Any] = {}
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary)
        d: replidict.ReplicatedDict[Any, Any]
        with replidict.ReplicatedDict(root / "closed") as d:
            fill(d)
            expected["closed"] = expected["snapshot"] = expected["backup"] = held(d)
            (root / "backup").mkdir()
            d.backup(root / "backup" / f"{VERSION}.db")
            opened: Any = d
            runner = getattr(opened, "_runner", None) or opened._host  # `_host` up to 0.4.0
            automatic = getattr(runner, "_automatic", None) or runner.parts.automatic  # `_automatic` up to 0.7.0
            automatic._take()
        pack("closed", root / "closed")
        pack("backup", root / "backup")
        subprocess.run([sys.executable, __file__, str(root / "killed")], check=False)
        expected["killed"] = json.loads((root / "killed.json").read_text())
        pack("killed", root / "killed")
        nodes: list[replidict.ReplicatedDict[Any, Any]] = [
            replidict.ReplicatedDict(root / f"n{i}", address=a, peers=[b for b in ADDRESSES if b != a])
            for i, a in enumerate(ADDRESSES)
        ]
        nodes[0].wait_ready(30)
        fill(nodes[0])
        for node in nodes:
            node.barrier()
        expected["member"] = held(nodes[1])
        if IS_FROM_0_4:
            export = [sys.executable, "-m", "replidict", "export", "--node", ADDRESSES[0]]
            (root / "export").write_bytes(subprocess.check_output(export, cwd=root))
            pack("export", root / "export")
            with replidict.ReplicatedDict(root / "codec", codec=Json()) as d:
                d.update(number=7, list=[1, {"a": None}])
                expected["codec"] = held(d)
            pack("codec", root / "codec")
        if IS_FROM_0_5:
            with replidict.ReplicatedDict(root / "archived", archive=root / "archive") as d:
                fill(d)
                expected["archive"] = held(d)
            pack("archive", root / "archive")
        for node in nodes:
            node.close()
        pack("member", root / "n1")
    (HERE / "expected.json").write_text(json.dumps(expected, indent=0))


def be_killed(path: Path) -> None:
    """Fill a directory, then kill this process."""
    d: Any = replidict.ReplicatedDict(path)
    fill(d)
    path.with_suffix(".json").write_text(json.dumps(held(d)))
    time.sleep(0.2)
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    main() if len(sys.argv) == 1 else be_killed(Path(sys.argv[1]))
