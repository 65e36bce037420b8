"""replidict changes nothing in its host program but what docs/reference/stability.md lists. That includes what its
dependencies do when it imports them."""

import json
import os
import re
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.support.clusters import free_addresses

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]

ALLOWED = {
    "atexit functions": "Exit",
    "pickling of replidict.errors._Internal": "Pickling",
    "warning filter ignore Warning replidict.security.certificate_chain": "Warning filters",
}
"""The changes that outlast a dict, each with its row in the table of stability.md."""


def output_of(*arguments, **how):
    command = [sys.executable, *map(str, arguments)]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=300, **how)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def unlisted_changes(code, setup=""):
    """Run code in a new program, and return what it changes there although the manual doesn't say so."""
    changes = json.loads(output_of("-P", ROOT / "tests/support/host.py", setup, code))
    page = (ROOT / "docs/reference/stability.md").read_text()
    listed = [pattern for pattern, row in ALLOWED.items() if f"\n| {row} |" in page]
    return [change for change in changes if not any(fnmatchcase(change, pattern) for pattern in listed)]


def test_the_import():
    """Importing the package changes nothing else, and replaces no function even for a moment."""
    assert unlisted_changes("import replidict") == []


def test_the_comparison_notices_changes():
    """The comparison finds a replaced function, a changed setting, and what PySyncObj does if it is left to itself."""
    code = "import os, random, threading, pysyncobj; os.getcwdb = print; random.random(); threading.stack_size(0)"
    found = set(unlisted_changes(code))
    assert found >= {"os.getcwdb", "random", "stack size", "socket.inet_ntop", "pickle._Unpickler.dispatch[84]"}
    assert found >= {"socket, during an import", "pickle, during an import"}


def test_a_program_that_has_imported_pysyncobj_keeps_its_patches():
    """The import doesn't undo what the program's own import of PySyncObj has done."""
    assert unlisted_changes("import replidict", setup="import pysyncobj") == []


PROGRAM = """
from concurrent.futures import ThreadPoolExecutor
from replidict import TLS, ReplicatedDict

def use(d):
    with d, d.lock("lock"), d.watch() as watch:
        d.set("a", [1], ttl=60)
        assert d.submit("b", 2).result() and watch.next() and d.get("a", linearizable=True) == [1]

def member(name, address, **how):
    return ReplicatedDict(f"{folder}/{name}", address=address, discover=[address], voter_count=1, timeout=120, **how)

secret = "s" * 32
"""

USES = {
    "alone": "use(ReplicatedDict(folder, timeout=120))",
    "member": "use(member('node', addresses[0], secret=secret, archive=f'{folder}/archive'))",
    "member with TLS and a URL": "use(member('node', addresses[0], tls=TLS(**tls), archive='memory://archive'))",
    "shared": "use(ReplicatedDict(folder, share=True, timeout=120))",
    "connected": """
with member('node', addresses[0], secret=secret) as node:
    assert node.wait_ready()
    use(ReplicatedDict.connect(addresses[0], secret=secret, timeout=120))
""",
    "in several threads": """
with ThreadPoolExecutor(len(addresses)) as pool:
    list(pool.map(lambda number: use(member(number, addresses[number], secret=secret)), range(len(addresses))))
""",
}


@pytest.mark.parametrize("use", USES)
def test_a_dict_that_was_used_and_closed(tmp_path, certificates, use):
    """A dict leaves nothing else changed, however it was opened."""
    tls = {name: str(getattr(certificates.good, name)) for name in ("cert", "key", "ca")}
    setup = f"folder, addresses, tls = {tmp_path.as_posix()!r}, {free_addresses(4)}, {tls}"
    assert unlisted_changes(PROGRAM + USES[use], setup) == []


def test_the_package_does_not_use_the_random_numbers_of_its_host():
    """No module calls a function of `random`, whose state the program may have seeded. Some of these calls are too rare
    for the comparison to see."""
    uses = re.compile(r"(?<![\w.])random\.[a-z]\w*\(|^from random import .*\b[a-z]", re.MULTILINE)
    assert [path.name for path in (ROOT / "replidict").rglob("*.py") if uses.search(path.read_text("utf-8"))] == []


def test_the_import_of_the_other_interfaces():
    """Neither `replidict.http` nor the packages that it needs change anything else."""
    assert unlisted_changes("import replidict.aio, replidict.http, replidict.testing") == []


FRAMEWORKS = "apscheduler|asgiref|cachelib|celery|django|flask_caching|key_value|kombu|limits|oslo_utils|patroni|tooz"


def test_the_import_of_the_adapters():
    """The adapters change nothing else in a program that has already imported their frameworks."""
    paths = [path for path in (ROOT / "replidict/contrib").rglob("*.py") if path.stem != "__init__"]
    of_frameworks = re.compile(rf"^(?:from|import) (?:{FRAMEWORKS})\b(?:.*\([^)]*\)|.*)", re.MULTILINE)
    setup = "\n".join(statement for path in paths for statement in of_frameworks.findall(path.read_text()))
    modules = [".".join(path.relative_to(ROOT).with_suffix("").parts) for path in paths]
    assert unlisted_changes(f"import {', '.join(modules)}", setup) == []


def run_pytest(folder, before=""):
    """Run a user's tests with warnings as errors. The package is marked for rewriting, as it is once it is installed
    from its wheel."""
    installed = folder / "installed-1.dist-info"
    installed.mkdir()
    (installed / "METADATA").write_text("Name: installed\nVersion: 1\n")
    (installed / "entry_points.txt").write_text("[pytest11]\nreplidict = _replidict_pytest\n")
    names = ["replidict/__init__.py", *(path.name for path in ROOT.glob("_replidict_*.py"))]
    (installed / "RECORD").write_text("".join(f"{name},,\n" for name in names))
    (folder / "pytest.ini").write_text("[pytest]\nfilterwarnings = error\n")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    program = f"import sys, pytest\n{before}\nsys.exit(pytest.main(['-q']))"
    return output_of("-c", program, cwd=folder, env=environment)


def test_pytest_starts_after_the_import(tmp_path):
    """pytest has nothing to warn of if the program has imported our modules first, as a Django test runner does."""
    (tmp_path / "test_a.py").write_text("def test_a(replidict_dict): assert replidict_dict == {}")
    modules = ", ".join(["replidict", *(path.stem for path in ROOT.glob("_replidict_*.py"))])
    assert "1 passed" in run_pytest(tmp_path, f"import {modules}")


def test_the_marker_for_pytest_is_not_the_help_of_the_package():
    """`help(replidict)` first says where to start."""
    text = output_of("-c", "import replidict; print(replidict.__doc__)")
    assert "ReplicatedDict(" in text.partition("PYTEST_DONT_REWRITE")[0]


def test_pytest_does_not_rewrite_the_package(tmp_path):
    """pytest rewrites the assertions of a user's tests, but not those of the package, which would take seconds."""
    (tmp_path / "conftest.py").write_text("import replidict")
    (tmp_path / "test_a.py").write_text("""
import replidict.api.core
def test_a():
    assert "@pytest_ar" in globals() and "@pytest_ar" not in vars(replidict.api.core)
""")
    assert "1 passed" in run_pytest(tmp_path)


def test_the_metrics_of_http_stay_out_of_those_of_the_host(tmp_path):
    """With `PROMETHEUS_MULTIPROC_DIR`, the host's metrics are its own, and the application still counts requests."""
    program = """
import sys
from prometheus_client import Counter, multiprocess
from starlette.testclient import TestClient
import replidict.http

Counter("orders", "The host's own").inc()
with replidict.ReplicatedDict(sys.argv[1]) as d, TestClient(replidict.http.asgi(d, token="token")) as client:
    client.headers["Authorization"] = "Bearer token"
    client.get("/healthz")
    assert 'route="/healthz",status="200"} 1.0' in client.get("/metrics").text
print([each.name for each in multiprocess.MultiProcessCollector(None).collect()])
"""
    environment = os.environ | {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}
    assert output_of("-c", program, tmp_path / "d", env=environment) == "['orders']\n"
