"""The package is built as docs/internals/design.md says: a folder imports only from the layers below it, and
there are no circular imports."""

import ast
import pkgutil
import re
import subprocess
import sys
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path
from types import ModuleType

import pytest

import replidict

pytestmark = pytest.mark.slow

ROOT = Path(replidict.__file__).parent
TESTS = Path(__file__).parent


LAYERS = [
    ["__main__"],
    ["cli"],
    ["http"],
    ["testing"],
    ["contrib"],
    ["aio"],
    ["api"],
    ["node.pyinstaller"],
    ["node.sharing", "api.scheduling"],
    ["node.lifecycle"],
    ["node.serving"],
    ["node.cluster"],
    ["node.relays", "client"],
    ["node", "calls"],
    ["local_copy", "node.repair"],
    ["raft", "client.rpc", "storage.archive"],
    ["storage", "transport"],
    ["messages"],
    ["security", "status"],
    ["fsm"],
    ["runtime"],
    ["addresses", "options", "prefixes"],
    ["errors", "version"],
    ["signals", "text"],
]
"""From top to bottom. A module imports from its own folder and from the layers below, but not from other
folders in its layer."""

BASE = {name for layer in LAYERS[-4:] for name in layer} | {"security", "status"}
"""The layers that know nothing of dicts or nodes. Every folder above them may import them."""

MAY_IMPORT = {
    "cli": {
        "contrib.settings", "api", "api.scheduling.records", "calls.quotas", "calls.revert",
        "storage.archive", "client.rpc", "messages", "storage", "fsm",
    },
    "http": {"api", "aio", "contrib.prometheus", "fsm", "calls.operations"},
    "aio": {"api", "api.scheduling", "calls", "local_copy", "messages.queries", "storage.backup", "fsm"},
    "api": {
        "aio", "node.sharing", "api.scheduling", "node.lifecycle", "client", "calls", "local_copy", "storage.archive",
        "storage", "fsm", "messages",
    },
    "api.scheduling": {"calls", "local_copy", "messages.queries", "fsm"},
    "node.sharing": {
        "node.lifecycle", "node.serving", "node.relays", "client", "storage.archive.node_files", "storage.archive.urls",
        "storage", "transport", "fsm", "messages",
    },
    "client": {"local_copy", "client.rpc", "storage", "transport", "fsm", "messages"},
    "calls": {"local_copy", "fsm", "messages"},
    "local_copy": {"storage.lost_files", "messages.effects", "messages.queries", "fsm"},
    "raft": {"storage", "fsm", "messages"},
    "storage.archive": {"storage", "fsm", "messages"},
    "storage": {"fsm", "messages"},
    "fsm": set(),
}  # fmt: skip
"""Folders that may not import everything below them, and what they may, besides themselves and `BASE`. In particular,
the code that runs in a program without a node knows nothing of `node` or `raft`."""

PURE = {"errors", "runtime.crc", "runtime.gil", "runtime.long_work", "signals", "text", "version"}
"""What the state machine may import from `BASE`..."""

COMPUTES = {
    "abc", "array", "bisect", "builtins", "collections", "copy", "dataclasses", "datetime", "decimal",
    "enum", "functools", "hashlib", "heapq", "itertools", "json", "math", "msgspec", "numbers", "operator", "re",
    "struct", "sys", "traceback", "typing", "uuid", "zlib", "zoneinfo", "sortedcontainers",
    "zlib_ng", "_datetime", "types",
}  # fmt: skip
"""... and from the standard library and other packages."""

EXTRAS = {
    "django": {"django", "asgiref"}, "apscheduler": {"apscheduler"}, "cachelib": {"cachelib"}, "limits": {"limits"},
    "tooz": {"tooz", "oslo_utils"}, "key_value": {"key_value"}, "celery": {"celery", "kombu"},
    "patroni": {"patroni"}, "flask_caching": {"flask_caching"},
}  # fmt: skip
"""The adapters, and the packages that are installed for each."""

SERVE = "cli.serve"
"""The only module of the command that may import `http`."""

UPWARD = {("api.replicated_dict", "aio.async_dict")}
"""The only import that goes up, and that is circular: a dict loads its interface for coroutines for `d.aio`."""


def modules() -> list[str]:
    """Return the names of all modules, without `replidict.`. The package itself is ''."""
    found = ["", *(info.name.removeprefix("replidict.") for info in pkgutil.walk_packages([str(ROOT)], "replidict."))]
    assert {"raft.engine", "storage.store", "fsm.values.codec"} <= set(found)
    return found


def path_of(module: str) -> Path:
    path = ROOT.joinpath(*module.split(".")) if module else ROOT
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")


@cache
def parse(module: str) -> ast.Module:
    return ast.parse(path_of(module).read_text())


@cache
def walk(module: str) -> list[ast.AST]:
    return list(ast.walk(parse(module)))


def nodes[Node: ast.AST](module: str, kind: type[Node]) -> list[Node]:
    """Return all nodes of this kind in a module's syntax tree."""
    return [node for node in walk(module) if isinstance(node, kind)]


@cache
def imports(module: str) -> frozenset[str]:
    """Return the full names of the modules that a module imports, including those that only type checkers see."""
    found = {alias.name for node in nodes(module, ast.Import) for alias in node.names}
    for node in nodes(module, ast.ImportFrom):
        assert node.level == 0 and node.module is not None, f"{module}: a relative import"
        found |= {inner if path_exists(inner := f"{node.module}.{each.name}") else node.module for each in node.names}
    return frozenset(found)


def path_exists(name: str) -> bool:
    return name.startswith("replidict.") and path_of(name.removeprefix("replidict.")).exists()


def inner_imports(module: str) -> set[str]:
    """Return the modules of the package that a module imports, without `replidict.`."""
    found = {name.removeprefix("replidict.") for name in imports(module) if name.startswith("replidict.")}
    if folder_of(module) != "contrib":
        assert "replidict" not in imports(module), f"{module} imports the package itself, and so all layers above it"
    return found


def folder_of(module: str) -> str:
    """Return the folder, or the sub-folder if that is a layer of its own."""
    inner = ".".join(module.split(".")[:2])
    return inner if any(inner in layer for layer in LAYERS) else module.partition(".")[0]


def adapter_of(module: str) -> str:
    """Return the main module of an adapter. Only those for Patroni and Celery have several modules."""
    return "contrib.patroni" if module.startswith("contrib.patroni_") else ".".join(module.split(".")[:2])


def layer_of(module: str) -> int:
    """Return the number of the module's layer, counted from the top."""
    numbers = [number for number, layer in enumerate(LAYERS) if folder_of(module) in layer]
    assert numbers, f"replidict.{module} is in no layer: add it to LAYERS"
    return numbers[0]


def test_imports_go_down() -> None:
    """A module imports only from its own folder and from the layers below."""
    wrong = [
        f"{module} imports {other}"
        for module in modules()
        for other in (inner_imports(module) if module else ())
        if folder_of(other) != folder_of(module)
        and layer_of(other) <= layer_of(module)
        and (module, other) not in UPWARD
    ]
    assert not wrong


def test_some_imports_are_forbidden() -> None:
    """A folder that is listed in `MAY_IMPORT` imports only itself, `BASE`, and what is listed for it."""
    wrong = []
    for module in modules():
        folder = folder_of(module)
        if folder not in MAY_IMPORT:
            continue
        allowed = {folder, *BASE, *MAY_IMPORT[folder], *(["http"] if module == SERVE else [])}
        wrong += [
            f"{module} imports {other}"
            for other in inner_imports(module)
            if folder_of(other) not in allowed and other not in allowed
        ]
    assert not wrong


def test_the_api_asks_the_copy():
    """The modules in `api` and `aio` neither import the state machine nor use a `.machine` attribute. They go through
    `Keyspace` and the local copy, which therefore need not be a whole state machine."""
    ours = [module for module in modules() if folder_of(module) in ("api", "aio")]
    wrong = [f"{each}:{node.lineno}" for each in ours for node in nodes(each, ast.Attribute) if node.attr == "machine"]
    forbidden = {"fsm.state_machine", "fsm.key_map", "fsm.coordination", "local_copy.key_ranges"}
    wrong += [f"{each} imports {other}" for each in ours for other in inner_imports(each) & forbidden]
    assert not wrong


def test_raft_knows_only_the_interface_of_the_state_machine():
    """The modules in `raft` don't import the state machine's implementation, so mypy refuses any attribute that the
    interface `FSM` doesn't declare."""
    forbidden = {"fsm.state_machine", "fsm.key_map", "fsm.coordination"}
    assert not [module for module in modules() if folder_of(module) == "raft" and inner_imports(module) & forbidden]


def test_the_algorithm_knows_nothing_of_the_policy():
    """In `raft`, only the engine imports the modules that choose leaders and voters."""
    in_raft = {module for module in modules() if folder_of(module) == "raft"}
    policy = {module for module in in_raft if module.startswith("raft.policy")}
    assert {module for module in in_raft - policy if inner_imports(module) & policy} == {"raft.engine"}


def test_the_tests_mirror_the_package():
    """Each folder of the package has a folder of tests, and only a few folders of tests have no counterpart."""
    package, tests = ({path.parent.name for path in root.glob("*/__init__.py")} for root in (ROOT, TESTS))
    assert tests == package | {"chaos", "compat", "docs", "simulator", "support"}


def test_only_support_knows_how_a_dict_is_put_together():
    """No test uses a dict's private `_runner` directly. Tests go through `tests.support.internals`."""
    exempt = TESTS / "compat" / "data" / "make.py"  # runs with an earlier release
    wrong = [
        f"{path.relative_to(TESTS)}:{node.lineno}"
        for path in TESTS.rglob("*.py")
        if path != exempt and "._runner" in (text := path.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Attribute) and node.attr == "_runner"
    ]
    assert not wrong


def test_contrib_uses_only_public_names() -> None:
    """Adapters use public names, `errors` and `for_adapters`. They share helpers, but don't import each other,
    except that Flask-Caching's backend extends the cachelib cache."""
    shared = "caching", "calls", "entries", "keys", "old_deadlines", "opened", "quota", "settings"
    helpers = {f"contrib.{name}" for name in shared}
    allowed = {"aio", "errors", "runtime.files", "runtime.paths", "runtime.systemd", "security.tokens", *helpers}
    allowed |= {"runtime.error_reports", "signals", "text"}
    allowed |= {module for module in modules() if module.startswith("api.for_adapters")}
    adapters = [module for module in modules() if folder_of(module) == "contrib"]
    assert len(adapters) > 1
    wrong = [
        f"{module} imports {other}"
        for module in adapters
        for other in inner_imports(module) - allowed
        if adapter_of(other) != adapter_of(module)
    ]
    assert wrong == ["contrib.flask_caching imports contrib.cachelib"]


def test_each_extra_is_for_one_adapter() -> None:
    """Packages that are installed for one adapter are imported only by that adapter."""
    wrong = [
        f"{module} imports {name}"
        for module in modules()
        for name in imports(module)
        for adapter, names in EXTRAS.items()
        if name.split(".")[0] in names and adapter_of(module) != f"contrib.{adapter}"
    ]
    assert not wrong


def test_no_import_is_circular() -> None:
    """There are no circular imports, including those that only type checkers see."""
    known = {module: inner_imports(module) if module else set() for module in modules()}
    for module, other in UPWARD:
        known[module].remove(other)
    TopologicalSorter(known).prepare()  # raises `CycleError`, which names the modules


def test_no_import_of_the_benchmarks_is_circular() -> None:
    """The benchmarks have no circular imports between modules or between folders, including imports inside
    functions."""
    by_module: dict[str, set[str]] = {}
    by_folder: dict[str, set[str]] = {}
    for path in (TESTS.parent / "benchmarks").rglob("*.py"):
        module = ".".join(path.relative_to(TESTS.parent).with_suffix("").parts).removesuffix(".__init__")
        statements = [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.ImportFrom)]
        names = {f"{node.module}.{alias.name}" for node in statements for alias in node.names}
        by_module[module] = (names | {node.module for node in statements}) - {module}
        folder = path.relative_to(TESTS.parent).parts[1]
        folders = {name.split(".")[1] for name in names if name.startswith("benchmarks.")}
        by_folder.setdefault(folder, set()).update(folders - {folder})
    assert "systems" in by_folder["harness"]
    TopologicalSorter(by_module).prepare()
    TopologicalSorter(by_folder).prepare()


@pytest.mark.parametrize("module", ["replidict", "replidict.cli.main", "replidict.cli.serve"])
def test_the_extra_is_extra(module: str) -> None:
    """The package and the command start without HTTP, the packages of `replidict[serve]`, and the adapters."""
    extra = ["replidict.http", "starlette", "uvicorn", "h11", "anyio", "prometheus_client", "cronsim"]
    extra += ["replidict.contrib", *sorted(name for names in EXTRAS.values() for name in names)]
    program = f"import sys, {module}; print([name for name in {extra} if name in sys.modules])"
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stdout == "[]\n"


def test_windows_can_import_it() -> None:
    """No module imports POSIX-only modules without checking the operating system first."""
    posix = {"fcntl", "grp", "pty", "pwd", "resource", "syslog", "termios"}
    wrong = [
        f"{module} imports {alias.name}"
        for module in modules()
        for node in parse(module).body
        if isinstance(node, ast.Import)
        for alias in node.names
        if alias.name in posix
    ]
    assert not wrong


def test_no_pickle() -> None:
    """No module uses pickle, or anything else that could run code from the network or from disk
    (guarantee: Protected)."""
    banned = {"pickle", "cPickle", "_pickle", "marshal", "shelve", "dill", "cloudpickle", "pysyncobj.pickle"}
    wrong = []
    for module in modules():
        found = {each for each in imports(module) if each in banned or each.split(".")[0] in banned}
        found -= {"pickle"} if module == "contrib.apscheduler" else set()  # only with `pickle=True`
        found -= {"pickle"} if module == "runtime.pysyncobj_import" else set()  # only to keep it from being patched
        called = {node.id for node in nodes(module, ast.Name)}
        wrong += [f"{module}: {each}" for each in found | called & {"eval", "exec", "__import__"}]
    assert not wrong


def test_no_error_is_taken_for_an_absent_file() -> None:
    """The package asks `runtime.files`, because these calls of the standard library and of fsspec swallow errors. The
    exceptions decide nothing about data."""
    swallowing = {
        "exists", "lexists", "is_dir", "isdir", "is_file", "isfile", "is_symlink", "islink", "is_mount", "ismount",
        "is_socket", "is_fifo", "is_junction", "isjunction", "glob", "iglob", "rglob", "walk", "fwalk",
    }  # fmt: skip
    found = {(module, node.attr) for module in modules() for node in nodes(module, ast.Attribute)}
    for module in modules():
        found |= {(module, name.rpartition(".")[2]) for name in imports(module)}
        for node in nodes(module, ast.ImportFrom):
            if not node.module.startswith("replidict"):
                found |= {(module, alias.name) for alias in node.names}
    assert {module for module, name in found if name in swallowing} == {
        "api.internals",  # the size on the status page
        "cli.main",  # the wording of a usage error
        "cli.options",  # whether an argument is meant as a path
        "http.static_files",  # the package's own files
        "runtime.symlinks",  # a link that can't be examined stays in the path, whose user then gets the error
        "storage.archive.sftp",  # raises the earlier error instead
        "transport.unix",  # whether there is a /proc
    }


def test_no_code_searches_the_text_of_our_errors() -> None:
    """The package doesn't search the text of its own errors, so rewording a message can't change behaviour. The two
    modules that do search read errors of Python and of pydantic."""
    search = re.compile(r"""["A-Z] (not )?in str\((error|failure|refusal)|str\((error|failure|refusal)\)\.\w+with""")
    searching = {module for module in modules() if search.search(path_of(module).read_text())}
    assert searching == {"calls.typed.conversion"}


def test_pysyncobj_is_used_through_its_public_names() -> None:
    """No module mentions PySyncObj's `SyncObj` class or its private attributes, so that a new release of PySyncObj can
    be installed."""
    assert [module for module in modules() if re.search(r"\b_?SyncObj", path_of(module).read_text())] == []


def test_one_module_imports_pysyncobj() -> None:
    """Only the module that keeps PySyncObj from patching the standard library imports it."""
    importers = {module for module in modules() for name in imports(module) if name.split(".")[0] == "pysyncobj"}
    assert importers == {"runtime.pysyncobj_import"}


def test_the_state_machine_knows_no_outside() -> None:
    """The state machine imports no clock, no randomness, no threads and no I/O (guarantee: Identical everywhere)."""
    for module in (each for each in modules() if folder_of(each) == "fsm"):
        own = {each for each in inner_imports(module) if folder_of(each) != "fsm"}
        others = {each for each in imports(module) if folder_of(each) != "replidict"}
        assert own <= PURE, f"{module}: {own - PURE}"
        shared = {"fsm.frozen_views": {"weakref"}, "fsm.key_index": {"threading"}}.get(module, set())
        assert {folder_of(each) for each in others} <= COMPUTES | shared, f"{module}: {others}"
        called = {ast.unparse(node.func) for node in nodes(module, ast.Call)}
        assert not called & {"open", "print", "input", "exec", "eval", "__import__"}, module


def test_no_test_imports_from_a_test_module() -> None:
    """What several test modules need is in `tests/support` or in a helper beside them, so each can change alone."""
    project = Path(__file__).parents[1]
    paths = [path for folder in ("tests", "tools") for path in (project / folder).rglob("*.py")]
    assert len(paths) > 100
    paths = [path for path in paths if re.search(r"(?<!def )\b(test_\w+|conftest)\b", path.read_text())]
    wrong = [
        f"{path.relative_to(project)}: {ast.unparse(node)}"
        for path in paths
        if not path.name.endswith("_suite.py")  # these import the tests of other projects
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Import | ast.ImportFrom)
        and re.search(r"\btests\b.*\b(test_\w+|conftest)\b", ast.unparse(node))
    ]
    assert not wrong


def test_all_is_complete() -> None:
    """`__all__` lists exactly the public names of the package, including those that every program needs."""
    names = vars(replidict).items()
    public = {name for name, value in names if not name.startswith("_") and not isinstance(value, ModuleType)}
    assert sorted(replidict.__all__) == sorted({*public, "__version__"})
    assert public >= {
        "ReplicatedDict", "ReplidictError", "NotCommitted", "OutcomeUnknown", "ReadTimeout", "ClosedError",
        "StorageError", "EncodingError", "SecurityError", "Options", "TLS", "Codec", "Versioned", "Status",
    }  # fmt: skip


def test_the_error_tree() -> None:
    """Each of the main exceptions derives directly from `ReplidictError`, and from the built-in class that programs
    would catch. None is a subclass of another."""
    tree = {
        replidict.NotCommitted: Exception, replidict.OutcomeUnknown: TimeoutError, replidict.ReadTimeout: TimeoutError,
        replidict.ClosedError: ValueError, replidict.StorageError: Exception, replidict.EncodingError: TypeError,
        replidict.SecurityError: Exception,
    }  # fmt: skip
    for error, builtin in tree.items():
        assert issubclass(error, builtin) and error.__bases__[0] is replidict.ReplidictError
        assert not any(issubclass(error, other) for other in tree if other is not error)


def test_no_thread_of_a_node_calls_a_logging_handler() -> None:
    """Code that runs in a node's threads logs through `logging_thread`. Only the interfaces for programs, and threads
    that nobody waits for, log directly."""
    direct = {module for module in modules() if "logging.getLogger" in path_of(module).read_text()}
    allowed = {
        "runtime.logging_thread",
        "aio.leadership",
        "api.leadership",
        "api.listener",
        "node.sharing.node_process",
        "transport.sockets",
    }
    allowed.add("runtime.systemd")  # for the main threads of `serve` and Patroni
    allowed.add("api.scheduling.loop")  # runs in a thread or task of the program
    allowed.add("testing.simulator.simulate")  # silences nodes that fail on purpose
    assert {module for module in direct if folder_of(module) not in ("cli", "http", "contrib")} == allowed
