"""`import replidict` leaves out modules that most programs don't need. They are loaded on first use."""

from __future__ import annotations

import subprocess
import sys

import pytest

from replidict import ReplicatedDict
from replidict.testing.cluster import free_addresses
from tests.support.wire import SECRET


def output_of(program, *arguments):
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_a_program_without_coroutines_or_tls_loads_neither(tmp_path):
    """Importing the package and using a dict load neither asyncio, ssl, cryptography nor sqlite-utils, which would
    load pandas. `replidict.aio` is there when it is used."""
    program = """
import sys, replidict
with replidict.ReplicatedDict(sys.argv[1]) as d, d.lock("l"):
    d["k"] = 1
print([name for name in ("asyncio", "replidict.aio", "ssl", "cryptography", "sqlite_utils") if name in sys.modules])
print(replidict.aio.open.__name__, hasattr(replidict, "other"))
"""
    assert output_of(program, tmp_path / "d") == "[]\nopen False\n"


def test_only_a_node_loads_cryptography(tmp_path):
    """A program that connects with a secret doesn't. PySyncObj still can, for a program that uses its encryption."""
    program = """
import sys, replidict, pysyncobj
replidict.ReplicatedDict.connect(sys.argv[1], secret=sys.argv[2], timeout=60).close()
print("cryptography" in sys.modules)
from pysyncobj.encryptor import SALT
encryptor = pysyncobj.syncobj.getEncryptor("password")
print(encryptor.decrypt(encryptor.encrypt(b"text")))
"""
    [address] = free_addresses(1)
    with ReplicatedDict(tmp_path / "d", address=address, secret=SECRET):
        assert output_of(program, address, SECRET) == "False\nb'text'\n"


def test_a_command_loads_only_what_it_needs():
    """`get` needs neither the dict's API nor a node."""
    command = [sys.executable, "-X", "importtime", "-m", "replidict", "get", "--help"]
    imported = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stderr.split()
    assert "replidict.client" in imported and not {"replidict.api", "replidict.raft"} & {*imported}


def test_the_command_s_process_has_all_public_names(tmp_path):
    """It loads them on first use, for instance for a custom codec."""
    script = tmp_path / "replidict"
    script.write_text("import replidict; print('Options' in vars(replidict))\nfrom replidict import *\nprint(Options)")
    assert subprocess.check_output([sys.executable, script], text=True) == "False\n<class 'replidict.Options'>\n"


FIRST_USES = {
    "exit": "atexit.register(use)",
    "signal handler": "signal.signal(signal.SIGINT, use); signal.raise_signal(signal.SIGINT)",
    "forked child": "os.wait() if os.fork() else (use(), d.close(), os._exit(0))",
}


@pytest.mark.parametrize("where", FIRST_USES)
def test_coroutines_can_be_first_used_anywhere(tmp_path, where):
    """`d.aio` can load asyncio in a function that runs at exit, in a signal handler, and in a forked child."""
    program = f"""
import atexit, os, signal, sys, replidict
d = replidict.ReplicatedDict(sys.argv[1], share={where == "forked child"}, timeout=60)
def use(*_):
    a = d.aio
    print(sys.modules["asyncio"].run(a.set("k", 1)), flush=True)
{FIRST_USES[where]}
"""
    assert output_of(program, tmp_path / "d") == "1\n"
