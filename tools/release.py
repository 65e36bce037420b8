"""Builds the packages of a release, checks them and tests them: `make release`, or `python -m tools.release`.

The sdist is built into `dist/`, and the wheel is built from it. The wheel contains exactly the package's files of this
tree, so the results of the whole test suite apply to it, too. It is installed for each supported version of Python,
with the newest allowed dependencies, and once with the oldest, including those of all extras. It is also installed for
the system's own Python, if that is recent enough. Then a short suite tests the installed package. The wheel is also
built from the files that the container image's build gets.

With `--this-python`, as in CI, the wheel is only tried on the running Python.
"""

import argparse
import glob
import os
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import zipfile
from concurrent.futures import ThreadPoolExecutor
from email.message import Message
from email.parser import BytesParser
from importlib.metadata import distributions
from itertools import chain
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from tests.support.serving import ROOT, environment
from tests.support.wheel import files_from_outside
from tools.container_context import in_context

BIN = Path(sys.executable).parent
DIST = ROOT / "dist"

SETS = [("3.15", "lowest-direct"), ("3.15", "highest"), ("3.15t", "highest")]
"""The versions of Python to test, and which versions of the dependencies to install, in `uv`'s words. "t" is the build
without the GIL."""

SYSTEM_PYTHON = "/usr/bin/python3"
"""A distribution keeps an early patch release for years, with bugs that the newest one lacks."""

SUITE = [
    "tests/aio/test_async_dict.py",
    "tests/node/test_cluster.py::test_restart_of_all",
    "tests/http/test_serve.py::test_the_exercise",
    "tests/messages/test_messages.py",
]
"""Single nodes, clusters, coroutines, HTTP served by the command, and messages that a node must refuse."""

ADAPTERS = [
    "tests/contrib/test_promises.py",
    "tests/contrib/test_celery.py",
    "tests/contrib/test_tokens.py::test_an_adapter_needs_only_the_prefixes_that_its_page_lists",
    "tests/contrib/test_cachelib.py::test_any_machine_goes_on_with_a_session",
    "tests/contrib/test_cachelib.py::test_flask_caching_keeps_responses",
    "tests/contrib/test_limits.py::test_the_limiters_take_the_url",
    "tests/contrib/test_opened.py::test_the_example_of_a_docstring",
    "tests/contrib/test_tooz.py::test_names_are_any_bytes",
    "tests/contrib/test_tooz.py::test_locks_take_every_name_and_timeout",
]
"""Tests that use every adapter. They run with the oldest allowed versions: the whole suite covers the newest."""


def main() -> int:
    parser = argparse.ArgumentParser(description="Build, check and try the wheel and the sdist.")
    parser.add_argument("--this-python", action="store_true", help="try the wheel only on the running Python")
    arguments = parser.parse_args()
    shutil.rmtree(DIST, ignore_errors=True)
    run(sys.executable, "-m", "build", "--outdir", DIST, ROOT)
    wheel = next(DIST.glob("*.whl"))
    sdist = next(DIST.glob("*.tar.gz"))
    run(BIN / "twine", "check", "--strict", wheel, sdist)
    check_wheel(wheel)
    check_sdist(sdist)
    check_container_build()
    print(f"{wheel.name}, {sdist.name}: contents and metadata are right")
    if arguments.this_python:
        return attempt(platform.python_version(), Path(sys.executable), "highest", wheel)
    sets = [(version, find_python(version), resolution) for version, resolution in SETS]
    sets.append(("of the system", find_system_python(), "highest"))
    with ThreadPoolExecutor(2) as pool:
        return max(pool.map(lambda each: attempt(*each, wheel), sets))


def run(*command: str | Path) -> None:
    """Run a command. If it fails, print its output and exit."""
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode:
        print(done.stdout, file=sys.stderr)
        raise SystemExit(f"{' '.join(map(str, command))} failed with {done.returncode}")


def sources() -> dict[str, Path]:
    """Return the files that belong into the wheel, by their paths there."""
    command = ["git", "ls-files", "-z", "replidict"]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    return {name: ROOT / name for name in listed.stdout.split("\0") if name} | files_from_outside()


def check_wheel(wheel: Path) -> None:
    """Check that the wheel has the package as in this tree and nothing else, and the right metadata."""
    with zipfile.ZipFile(wheel) as archive:
        held = {name: archive.read(name) for name in archive.namelist()}
    package = {name: data for name, data in held.items() if not name.split("/")[0].endswith(".dist-info")}
    expected = {name: path.read_bytes() for name, path in sources().items()}
    assert package.keys() == expected.keys(), sorted(package.keys() ^ expected.keys())
    assert package == expected, [name for name in package if package[name] != expected[name]]
    assert "replidict/py.typed" in package
    info = {name.split("/", 1)[1]: data for name, data in held.items() if name not in package}
    assert {"METADATA", "RECORD", "WHEEL", "entry_points.txt", "licenses/LICENSE"} == set(info), sorted(info)
    assert b"replidict = _replidict_command:main" in info["entry_points.txt"]
    assert b"Root-Is-Purelib: true" in info["WHEEL"]
    check_metadata(BytesParser().parsebytes(info["METADATA"]))


def check_metadata(metadata: Message) -> None:
    """Check the name, version, license, Python versions and dependencies."""
    version: dict[str, str] = {}
    exec((ROOT / "replidict" / "version.py").read_text(), version)
    assert (metadata["Name"], metadata["Version"]) == ("replidict", version["__version__"])
    assert (metadata["License-Expression"], metadata["Requires-Python"]) == ("MIT", ">=3.15")
    assert metadata["Description-Content-Type"] == "text/markdown"
    classifiers = metadata.get_all("Classifier", [])
    assert {f"Programming Language :: Python :: {each}" for each, _ in SETS if not each.endswith("t")} == {
        each for each in classifiers if "Python :: 3." in each
    }
    needed = [each for each in metadata.get_all("Requires-Dist", []) if "extra ==" not in each]
    assert all(any(bound in each for bound in (">=", "==")) for each in needed), needed


def check_sdist(sdist: Path) -> None:
    """Check that the sdist has what is needed to build, test and read the project, and no files that are not in Git."""
    with tarfile.open(sdist) as archive:
        held = {name.split("/", 1)[1] for name in archive.getnames() if "/" in name}
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=True)
    known = set(listed.stdout.split("\0")) - {""}
    assert held - known == {"PKG-INFO"}, sorted(held - known)
    wanted = {"README.md", "LICENSE", "CHANGELOG.md", "SECURITY.md", "pyproject.toml", "mkdocs.yml"}
    wanted |= {path.relative_to(ROOT).as_posix() for path in sources().values()}
    assert wanted <= held, sorted(wanted - held)


def check_container_build() -> None:
    """Build the wheel as deploy/Containerfile does, from the files that .dockerignore lets through, and check it."""
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=True)
    with tempfile.TemporaryDirectory(prefix="replidict-image-") as folder:
        source = Path(folder, "source")
        for name in in_context(filter(None, listed.stdout.split("\0"))):
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, source / name)
        run(sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", folder, source)
        check_wheel(next(Path(folder).glob("*.whl")))


def attempt(version: str, python: Path | None, resolution: str, wheel: Path) -> int:
    """Install the wheel and its dependencies for a version of Python, and run the short suite. Returns the exit
    status."""
    if python is None:
        print(f"skipped: Python {version} is not on this machine")
        return 0
    with tempfile.TemporaryDirectory(prefix="replidict-release-") as folder:
        there = Path(folder, "venv")
        pip: list[str | Path] = ["pip", "install", "--quiet", "--python", there]
        uv("venv", "--quiet", "--no-python-downloads", "--python", python, there)
        everything = ["--all-extras", "--group", f"{ROOT / 'pyproject.toml'}:frameworks"]
        extras, tests = (["--extra=serve"], SUITE) if resolution == "highest" else (everything, SUITE + ADAPTERS)
        uv(*pip, "--resolution", resolution, "--requirement", ROOT / "pyproject.toml", *extras)
        uv(*pip, "--no-deps", wheel)
        installed = installed_in(there)
        if resolution != "highest" and (untried := untried_bounds(installed)):
            raise SystemExit(f"other packages rule out the oldest allowed versions of {untried}: raise these bounds")
        pins = Path(folder, "pins.txt")  # or the packages of the tests would upgrade those that are to be tried
        pins.write_text("".join(f"{name}=={number}\n" for name, number in installed.items()))
        uv(*pip, "--constraint", pins, "--group", f"{ROOT / 'pyproject.toml'}:test")
        tree = Path(folder, "tree")
        tree.mkdir()
        for name in ("tests", "examples", "docs"):
            shutil.copytree(ROOT / name, tree / name, ignore=shutil.ignore_patterns("__pycache__"))
        for name in ("pyproject.toml", "README.md"):
            shutil.copy(ROOT / name, tree)
        settings = environment({}) | {"PYTHONPATH": str(tree)}
        where = "import replidict, sysconfig; assert replidict.__file__.startswith(sysconfig.get_path('purelib'))"
        subprocess.run([there / "bin" / "python", "-c", where], cwd=tree, env=settings, check=True)
        suite: list[str | Path] = [there / "bin" / "python", "-m", "pytest", "-p", "no:cacheprovider", *tests]
        done = subprocess.run(suite, cwd=tree, env=settings, capture_output=True, text=True, check=False)
        print(f"Python {version}, {resolution} versions:\n{done.stdout}{done.stderr}", flush=True)
        return done.returncode


def installed_in(venv: Path) -> dict[str, str]:
    """Return the version of each package in an environment."""
    folders = [str(each) for each in venv.glob("lib/*/site-packages")]
    return {canonicalize_name(each.name): each.version for each in distributions(path=folders)}


def untried_bounds(installed: dict[str, str]) -> list[str]:
    """Return the requirements of the package and its extras that are installed in a version above their lower bound.
    An installer chooses one in silence if another package needs it."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    untried = []
    for text in chain(project["dependencies"], *project["optional-dependencies"].values()):
        requirement = Requirement(text)
        version = installed.get(canonicalize_name(requirement.name))
        bounds = [Version(each.version) for each in requirement.specifier if each.operator in (">=", "~=")]
        if version is not None and bounds and Version(version) not in bounds:
            untried.append(text)
    return untried


def uv(*arguments: str | Path) -> None:
    run(BIN / "uv", *arguments)


def find_system_python() -> Path | None:
    """Find the system's own Python, unless it is too old."""
    asked = [SYSTEM_PYTHON, "-c", "import sys; sys.exit(sys.version_info < (3, 15))"]
    is_supported = os.path.exists(SYSTEM_PYTHON) and subprocess.run(asked, check=False).returncode == 0
    return Path(SYSTEM_PYTHON) if is_supported else None


def find_python(version: str) -> Path | None:
    """Find a version of Python: one on the path, the running one, or one of pyenv's."""
    pyenv = os.environ.get("PYENV_ROOT", os.path.expanduser("~/.pyenv"))
    candidates = [
        shutil.which(f"python{version}"),
        sys.executable,
        *glob.glob(f"{pyenv}/versions/{version}.*/bin/python"),
    ]
    asked = "import sys; print('%d.%d' % sys.version_info[:2] + getattr(sys, 'abiflags', ''))"
    for candidate in filter(None, candidates):
        done = subprocess.run([candidate, "-c", asked], capture_output=True, text=True, check=False)
        if done.returncode == 0 and done.stdout.strip() == version:
            return Path(candidate)
    return None


if __name__ == "__main__":
    sys.exit(main())
