"""VS Code's debugger stops the program, but not its node."""

import json
import socket
import subprocess
import sys
from contextlib import contextmanager
from itertools import count

import pytest

from tests.support.processes import ROOT

pytestmark = pytest.mark.slow

PROGRAM = """\
def stop(place):
    return place  # the breakpoint

import threading, debugpy
from replidict import ReplicatedDict
from replidict.testing.cluster import free_addresses
from tests.support.clusters import standing_still

print(debugpy.listen(("127.0.0.1", 0))[1], flush=True)
debugpy.wait_for_client()

def members():
    if not discovered.is_set():
        discovered.set()
        stop("discover")
    return addresses

discovered = threading.Event()
addresses = free_addresses(1)
with ReplicatedDict("data", address=addresses[0], discover=members, voter_count=1, timeout=30) as d:
    d["a"] = 1
    with ReplicatedDict.connect(addresses[0], copy=False, timeout=30) as connected:
        connected.members()  # the node's thread starts another one for this, which then waits for more work
        stop("main")
    called = threading.Event()
    with standing_still(d):
        d.submit("b", 2).add_done_callback(lambda _: (stop("callback"), called.set()))
    called.wait()
"""


class Editor:
    """A client of the Debug Adapter Protocol."""

    def __init__(self, stream):
        self._stream = stream
        self._numbers = count(1)
        self._received = []

    def send(self, command, **arguments):
        request = {"seq": next(self._numbers), "type": "request", "command": command, "arguments": arguments}
        body = json.dumps(request).encode()
        self._stream.write(b"Content-Length: %d\r\n\r\n%s" % (len(body), body))
        self._stream.flush()

    def expect(self, name):
        """Return the body of the next event or response with this name."""
        while True:
            for message in self._received:
                if name in (message.get("event"), message.get("command")):
                    self._received.remove(message)
                    assert message.get("success", True), message
                    return message.get("body")
            length = int(self._stream.readline().removeprefix(b"Content-Length:"))
            self._stream.readline()
            self._received.append(json.loads(self._stream.read(length)))

    def ask(self, command, **arguments):
        self.send(command, **arguments)
        return self.expect(command)

    @contextmanager
    def stopped(self):
        """Wait for a breakpoint, yield a function that evaluates an expression there, and continue."""
        thread = self.expect("stopped")["threadId"]
        frame = self.ask("stackTrace", threadId=thread)["stackFrames"][0]["id"]
        yield lambda expression: self.ask("evaluate", expression=expression, frameId=frame, context="repl")["result"]
        self.ask("continue", threadId=thread)


@pytest.fixture
def editor(tmp_path, monkeypatch):
    """An editor that is attached to `PROGRAM`, and has set its breakpoint."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYDEVD_DISABLE_FILE_VALIDATION", "1")
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    with subprocess.Popen([sys.executable, program], cwd=tmp_path, stdout=subprocess.PIPE) as process:
        try:
            port = int(process.stdout.readline())
            with socket.create_connection(("127.0.0.1", port), 60) as connection, connection.makefile("rwb") as stream:
                editor = Editor(stream)
                editor.ask("initialize", adapterID="test", pathFormat="path")
                editor.send("attach", justMyCode=False)  # so that it may stop the package's threads, too
                editor.expect("initialized")
                editor.ask("setBreakpoints", source={"path": str(program)}, breakpoints=[{"line": 2}])
                editor.ask("configurationDone")
                yield editor
        finally:
            process.kill()


def test_a_node_keeps_running_at_a_breakpoint(editor):
    """A dict opens after the debugger was attached, and can be used from its console. Breakpoints still work in the
    program's functions that the package calls in its own threads."""
    with editor.stopped() as evaluate:
        assert evaluate("place") == "'discover'"
    with editor.stopped() as evaluate:
        assert evaluate("place") == "'main'"
        evaluate("d.set('c', 3)")
        assert evaluate("list(connected)") == "['a', 'c']"
        assert evaluate("len(connected.members())") == "1"
    with editor.stopped() as evaluate:
        assert evaluate("place, threading.current_thread() is threading.main_thread()") == "('callback', False)"
