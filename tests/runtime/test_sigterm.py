"""The last work before SIGTERM changes nothing else about how a program ends."""

import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="there is no SIGTERM to handle")

BEGINNING = """
import atexit, ctypes, faulthandler, os, signal, threading, time
kill_child = False
os.register_at_fork(after_in_child=lambda: kill_child and signal.raise_signal(signal.SIGTERM))
from replidict.runtime import sigterm
signal.signal(signal.SIGTERM, signal.SIG_DFL)
def say(text): os.write(1, text.encode())
def work(): say("work")
atexit.register(say, "exit")
"""
PROGRAMS = {
    "no handler": ("sigterm.before_kill(work)", "work"),
    "the work fails": ("sigterm.before_kill(lambda: 1 / 0)", ""),
    "another thread": ("t = threading.Thread(target=sigterm.before_kill, args=[work]); t.start(); t.join()", ""),
    "cancelled": ("sigterm.before_kill(work); sigterm.cancel(work); say(signal.getsignal(15).name)", "SIG_DFL"),
    "a fork": ("sigterm.before_kill(work); os.wait() if os.fork() else say(signal.getsignal(15).name)", "SIG_DFLwork"),
    "an earlier handler": ("signal.signal(15, lambda *_: say('own ')); sigterm.before_kill(work)", "own exit"),
    "a handler from C": ("faulthandler.register(15); sigterm.before_kill(work)", "exit"),
    "a later handler": ("sigterm.before_kill(work); old = signal.signal(15, lambda *given: old(*given))", "workexit"),
    "installed by the main thread": (
        "t = threading.Thread(target=sigterm.before_kill, args=[work]); t.start(); t.join(); sigterm.install()",
        "work",
    ),
    "a child that is terminated at once": (
        "sigterm.before_kill(work); kill_child = True; say(str(os.wait()[1])) if os.fork() else say('alive ')",
        "15work",
    ),
    "the default is restored from C": (
        "sigterm.before_kill(work); ctypes.pythonapi.PyOS_setsig(15, None); sigterm.check(); time.sleep(0.1); say('a')",
        "a",
    ),
}


@pytest.mark.parametrize(("program", "output"), PROGRAMS.values(), ids=PROGRAMS)
def test_a_program_ends_as_it_would_have(program, output):
    source = f"{BEGINNING}{program}\nsignal.raise_signal(signal.SIGTERM)"
    ended = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, timeout=60, check=False)
    assert (ended.stdout, ended.returncode) == (output, 0 if "exit" in output else -signal.SIGTERM), ended.stderr


@pytest.mark.parametrize(
    "interrupted", ["signal.setitimer(signal.ITIMER_REAL, 0.05)", "OwnThread(kill, 'own').start()"]
)
def test_the_work_can_wait_under_gevent(interrupted):
    """There, a handler runs in any greenlet. Neither the hub nor one of this package's can wait for a node."""
    source = f"""from gevent import monkey; monkey.patch_all(){BEGINNING}
from replidict.runtime.threads import OwnThread, in_own_thread
def kill(*_): signal.raise_signal(signal.SIGTERM)
signal.signal(signal.SIGALRM, kill)
sigterm.before_kill(lambda: in_own_thread() or (time.sleep(0.01), work()))
{interrupted}
time.sleep(50)"""
    ended = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, timeout=60, check=False)
    assert (ended.stdout, ended.returncode) == ("work", -signal.SIGTERM), ended.stderr
