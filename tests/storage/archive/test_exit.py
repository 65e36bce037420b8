"""A program that ends without `close` uploads its last writes. The drivers are real, and the servers on loopback."""

import os
import re
import subprocess
import sys
import threading

import pytest

from replidict import ReplicatedDict
from tests.support.archives import s3_server, sftp_server
from tests.support.concurrency import run_script
from tests.support.object_stores import ONLY_LOOPBACK, Azure, Google, object_store

pytestmark = pytest.mark.slow

OPEN = """
import os, sys, time, weakref, replidict.node.archiving
replidict.node.archiving.FINISH_WITHIN = 50  # the machine may be busy
d = replidict.ReplicatedDict(sys.argv[1], archive=sys.argv[2], options=replidict.Options(archive_interval=0.5))
"""

UPLOAD_ONCE = """
while d.status().archive_lag:
    time.sleep(0.01)
"""

READ = "import sys, replidict; print(sorted(replidict.Archive(sys.argv[1]).at()))"


@pytest.fixture(autouse=True)
def environment(tmp_path, monkeypatch):
    """The drivers find none of the user's credentials."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "AZURE_", "GOOGLE_", "FSSPEC_"))]:
        monkeypatch.delenv(name)
    for name, value in (ONLY_LOOPBACK | {"HOME": str(tmp_path)}).items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def archive(request, tmp_path, monkeypatch):
    """The location of an empty archive of the given kind."""
    match request.param:
        case "folder":
            yield str(tmp_path / "archive")
        case "sftp":
            with sftp_server(tmp_path) as (url, _):
                yield url
        case "s3":
            with s3_server() as settings:
                for name, value in settings.items():
                    monkeypatch.setenv(name, value)
                yield "s3://bucket/dict"
        case "gs" | "az":
            with object_store(Google if request.param == "gs" else Azure) as server:
                yield server.url


def output_of(script, *arguments):
    """Run a script, which must succeed, and whose driver must have closed its session in the end."""
    done = run_script(script, *map(str, arguments))
    assert done.returncode == 0 and not re.search("Unclosed|Traceback", done.stderr), done.stderr
    return done.stdout.strip()


@pytest.mark.parametrize("archive", ["folder", "sftp", "s3", "gs", "az"], indirect=True)
def test_the_last_writes_are_uploaded_at_exit(archive, tmp_path):
    """The drivers close their connections in finalizers, which must wait for the last upload. The program's own
    finalizers don't wait, so they can still write."""
    ending = "d['last'] = 2; weakref.finalize(d, d.set, 'of a finalizer', 3)"
    output_of(OPEN + UPLOAD_ONCE + ending, tmp_path / "node", archive)
    assert output_of(READ, archive) == "['last', 'of a finalizer']"


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("kind", [Google, Azure])
def test_a_program_may_end_during_the_first_request(kind, tmp_path, capfd):
    """gcsfs creates its finalizer in that request, too late to postpone it, so the upload is repeated with a new
    driver. The request of adlfs must not fail, because it would pause for longer than `close` waits."""
    ReplicatedDict(tmp_path / "node").close()  # a new node would wait for the archive's listing
    has_asked = threading.Event()
    is_exiting = threading.Event()

    def hold_request():
        has_asked.set()
        is_exiting.wait(60)

    # The oldest finalizer runs last.
    script = f"import weakref, replidict; weakref.finalize(weakref, print, flush=True){OPEN}d['last'] = 1; input()"
    with object_store(kind) as server:
        server.on_request = hold_request
        command = [sys.executable, "-c", script, tmp_path / "node", server.url]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
            assert has_asked.wait(60)
            os.write(program.stdin.fileno(), b"\n")
            program.stdout.readline()
            is_exiting.set()
        assert output_of(READ, server.url) == "['last']"
    if kind is Azure:
        assert capfd.readouterr().err == ""


FORK = """
import signal
if os.fork() == 0:
    signal.alarm(20)
    sys.exit()
print(os.wait()[1])
"""


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform == "win32", reason="needs fork")
@pytest.mark.parametrize("archive", ["az"], indirect=True)
def test_a_forked_child_leaves_the_driver_to_its_parent(archive, tmp_path, monkeypatch):
    """The finalizer of adlfs would wait forever for an event loop whose thread the child lacks."""
    monkeypatch.setenv("PYTHONWARNINGS", "ignore::DeprecationWarning")  # of a fork with threads
    assert output_of(OPEN + UPLOAD_ONCE + FORK, tmp_path / "node", archive) == "0"
