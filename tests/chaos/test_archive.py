"""All machines and their disks are destroyed under load, and the cluster is restored from its archive."""

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress

import pytest

from replidict import ReplicatedDict, ReplidictError
from tests.support.archives import s3_server
from tests.support.clusters import free_addresses, wait_until
from tests.support.serving import Serve, http_status, killed_at_exit, run, status

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="needs SIGKILL")]


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("kind", "machines"), [("folder", 3), ("s3", 2)])
def test_all_machines_are_lost(tmp_path, kind, machines):
    """All machines are destroyed under load. The dict restored from the archive has all writes up to some point,
    including every one that was older than `archive_lag`, and the URL's secret appears nowhere."""
    with ExitStack() as ends:
        archive = str(tmp_path / "archive")
        settings = {}
        if kind == "s3":
            archive = "s3://dummy:dum%2Fmy-secret@bucket/dict"
            settings = ends.enter_context(s3_server())
        addresses = free_addresses(6)
        raft = addresses[:machines]
        settings["REPLIDICT_ARCHIVE"] = archive
        common = ["--archive-interval=0.2", *(f"--peer={address}" for address in raft)]
        nodes = [
            Serve(
                tmp_path, f"node{n}", f"--addr={raft[n]}", f"--http={addresses[3 + n]}", *common, environment=settings
            )
            for n in range(machines)
        ]
        ends.enter_context(killed_at_exit(nodes))
        for node in nodes:
            node.start()
        d = ends.enter_context(ReplicatedDict.connect(raft, timeout=60))
        acknowledged = []

        def write():
            """Key n is the n-th write, so a restored dict without gaps has the keys 0, 1, 2 and so on."""
            with suppress(ReplidictError):
                while True:
                    d[len(acknowledged)] = "x" * 100
                    acknowledged.append(True)
                    time.sleep(0.005)

        def has_moved_on():
            return time.monotonic() - since > status(f"http://{addresses[3]}")["archive_lag"]

        writer = threading.Thread(target=write)
        writer.start()
        ends.callback(writer.join)
        ends.callback(d.close)
        wait_until(lambda: len(acknowledged) > 50, "there is load")
        d.transfer_leadership(next(address for address in raft if address != d.status().leader))

        # The writes so far must survive. Wait until `archive_lag` says that they are uploaded.
        safe = len(acknowledged)
        assert (
            http_status(f"http://{addresses[3]}/kv/absent") == 404
        )  # a linearizable read, so that node has these writes
        since = time.monotonic()
        wait_until(has_moved_on, "the lag is shorter than the age of these writes")

        # Destroy all machines, and restore the dict from the archive.
        for node in nodes:
            node.end(signal.SIGKILL)
            shutil.rmtree(tmp_path / f"{node.name}.replidict")

        done = run("restore", archive, str(tmp_path / "restored"), variables=settings)
        assert done.returncode == 0, done.stderr
        with ReplicatedDict(tmp_path / "restored") as restored:
            assert list(restored) == list(range(len(restored))) and safe <= len(restored) <= len(acknowledged) + 1
        assert "my-secret" not in "".join([done.stdout, done.stderr, *(node.log for node in nodes)])


S3_CLIENT = """
import os, pathlib, sys, tracemalloc, pytest
from replidict.storage.archive import urls
from replidict.storage.archive.parts import restore_command

place, folder = urls.place_at(sys.argv[1]), pathlib.Path(sys.argv[2])
keys = pathlib.Path(os.environ["AWS_SHARED_CREDENTIALS_FILE"])

def accept_only_the_new_key(request, **_):
    if b"Credential=new/" not in request.headers["Authorization"]:
        raise PermissionError("no such key")

def list_with_key(key):
    keys.write_text(f"[default]\\naws_access_key_id={key}\\naws_secret_access_key=dummy")
    with place._system.opened() as (files, root):
        files.s3.meta.events.register("before-send", accept_only_the_new_key)
        files.ls("bucket")

pytest.raises(OSError, list_with_key, "old")
assert place._system._opened is not None, "a new driver for every error would fill the memory"
pytest.raises(OSError, list_with_key, "new")
list_with_key("new")

(folder / "large").write_bytes(bytes(6 * urls.CHUNK_BYTES))
tracemalloc.start()
place.write("large", folder / "large")
with place.local("large") as copy:
    assert tracemalloc.get_traced_memory()[1] < copy.stat().st_size == 6 * urls.CHUNK_BYTES
assert sys.argv[1] in restore_command(sys.argv[1], folder, "localhost:1")
"""


@pytest.mark.exhaustive
def test_s3_gets_a_rotated_key_and_large_files_in_chunks(tmp_path):
    """An S3 archive picks up a rotated access key, and neither an upload nor a download holds a whole file in memory.
    The advised `restore` command keeps the URL's endpoint."""
    with s3_server() as settings:
        url = f"s3://bucket/dict?endpoint_url={settings['AWS_ENDPOINT_URL']}"
        settings |= {"AWS_ACCESS_KEY_ID": "", "AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "keys")}
        command = [sys.executable, "-c", S3_CLIENT, url, str(tmp_path)]
        done = subprocess.run(command, env=os.environ | settings, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
