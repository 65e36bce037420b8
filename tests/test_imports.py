"""`import replidict` leaves out modules that most programs don't need. They are loaded on first use."""

import subprocess
import sys

import pytest

from replidict import ReplicatedDict

pytestmark = pytest.mark.slow


def output_of(program, *arguments):
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_a_program_without_coroutines_or_tls_loads_neither(tmp_path):
    """Importing the package and using a dict load neither asyncio, ssl nor sqlite-utils, which would load pandas.
    `replidict.aio` is there when it is used."""
    program = """
import sys, replidict
with replidict.ReplicatedDict(sys.argv[1]) as d, d.lock("l"):
    d["k"] = 1
print([name for name in ("asyncio", "replidict.aio", "ssl", "sqlite_utils") if name in sys.modules])
print(replidict.aio.open.__name__, hasattr(replidict, "other"))
"""
    assert output_of(program, tmp_path / "d") == "[]\nopen False\n"


def test_a_command_loads_only_what_it_needs(tmp_path):
    """`replidict get` reads from a running node without importing the dict's API, Raft or the state machine."""
    program = """
import atexit, sys, _replidict_command
_replidict_command._import_package_lazily()
from replidict.client import rpc
rpc.ACCEPT_WITHIN = 60
atexit.register(lambda: print(*sys.modules))
_replidict_command.main()
"""
    with ReplicatedDict(tmp_path, share=True, timeout=60) as d:
        d["k"] = "v"
        value, *imported = output_of(program, "get", "k", "--node", tmp_path, "--timeout", "1m").split()
    assert value == "v"
    assert not {"replidict.api", "replidict.raft", "replidict.fsm.commands", "pysyncobj"} & {*imported}


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("words", [["set", "k"], ["import", "-"]])
def test_a_command_imports_no_part_of_its_release_after_it_has_waited_for_input(tmp_path, words):
    """The release may be replaced while a command reads from a slow pipe. Starting a node afterwards needs no module
    of the package that isn't loaded yet."""
    program = """
import io, sys, _replidict_command

class Input(io.BytesIO):
    def read(self, *arguments):
        for name, module in list(sys.modules.items()):
            if name.partition(".")[0] == "replidict" and "__path__" in vars(module):
                module.__path__ = []
        return super().read(*arguments)

sys.stdin = io.TextIOWrapper(Input(b'{"k": 1}'))
_replidict_command.main()
"""
    ReplicatedDict(tmp_path).close()
    output_of(program, *words, "--node", tmp_path, "--timeout", "1m")
    with ReplicatedDict(tmp_path) as d:
        assert "k" in d


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("use", ["from replidict import Options", "from replidict import *", "replidict.aio"])
def test_the_command_s_process_has_all_public_names(use):
    """The command imports the package lazily, but code in its process, such as a custom codec, can still use all public
    names."""
    program = f"""
import _replidict_command
_replidict_command._import_package_lazily()
import replidict
print("Options" in vars(replidict))
{use}
print(replidict.Options)
"""
    assert output_of(program) == "False\n<class 'replidict.options.Options'>\n"


FIRST_USES = {
    "exit": "atexit.register(use)",
    "signal handler": "signal.signal(signal.SIGINT, use); signal.raise_signal(signal.SIGINT)",
    "forked child": "os.wait() if os.fork() else (use(), d.close(), os._exit(0))",
}


@pytest.mark.further_cases_exhaustive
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


def test_a_dict_works_after_the_program_has_lost_access_to_its_python(tmp_path):
    """A daemon may drop its privileges between the import and the opening, although the standard library imports some
    modules only on first use. An empty `sys.path` stands for that."""
    program = """
import sys
from replidict import ReplicatedDict

loaded = set(sys.modules)
from tests.support.clusters import free_addresses
from tests.support.every_call import USES, administration, blocks, run_without_loop
[address] = free_addresses(1)
for name in sys.modules.keys() - loaded:
    if name.partition(".")[0] in sys.stdlib_module_names:
        del sys.modules[name]
sys.modules["encodings"].__path__.clear()
sys.path.clear()

with (
    ReplicatedDict(sys.argv[1] + "/d", address=address, archive=sys.argv[1] + "/archive", timeout=60) as node,
    ReplicatedDict.connect(address, timeout=60) as client,
):
    for d in node, client:
        for use in *USES, blocks, administration:
            run_without_loop(use(d, 0))
    node.backup(sys.argv[1] + "/backup")
print("done")
"""
    assert output_of(program, tmp_path) == "done\n"
