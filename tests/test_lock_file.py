"""`constraints.txt` pins every package that the Makefile installs. `make lock` brings it up to date."""

import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib
from contextlib import suppress
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.clusters import wait_until
from tests.support.platforms import needs_linux
from tools.release import untried_bounds

ROOT = Path(__file__).parents[1]
LINES = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith("#")]
PIN = re.compile(r"([a-z0-9-]+)==([\w.]+)( ; [^/]+)?")
UNLOCKED_GROUPS = {"bench", "picture"}


def test_it_has_only_versions():
    """Each line of constraints.txt only pins a version. The address of an index or a local path would tie the file to
    the machine that made it."""
    assert [line for line in LINES if not PIN.fullmatch(line)] == []


def test_every_dependency_is_pinned_to_an_allowed_version():
    """Every dependency in pyproject.toml is pinned in constraints.txt to a version that it allows. This fails if
    pyproject.toml was changed without `make lock`."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    groups = [group for name, group in settings["dependency-groups"].items() if name not in UNLOCKED_GROUPS]
    listed = chain(settings["project"]["dependencies"], *settings["project"]["optional-dependencies"].values(), *groups)
    versions = dict(PIN.fullmatch(line).group(1, 2) for line in LINES)
    for requirement in (Requirement(each) for each in listed if isinstance(each, str)):
        if requirement.name == "replidict":  # a group names the project's own extras
            continue
        version = versions.get(canonicalize_name(requirement.name))
        assert version and version in requirement.specifier, f"{requirement} is not locked: run `make lock`"


def test_a_release_notices_a_lower_bound_that_it_has_not_tried():
    """Another package may need a newer version than ours allows. Such a bound once let in releases of typing-extensions
    that Python 3.15 can't import."""
    assert untried_bounds({"typing-extensions": "4.16.0", "cronsim": "2.7"}) == []
    assert untried_bounds({"typing-extensions": "4.16.0", "cronsim": "2.8"}) == ["cronsim>=2.7"]


def test_uv_installs_what_make_test_does():
    """By default, `uv sync` would install the group `dev`, which has the packages of every tier."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    (group,) = settings["tool"]["uv"]["default-groups"]
    extras = re.search(r"group-test: EXTRAS := (.+)", (ROOT / "Makefile").read_text())[1]
    assert settings["dependency-groups"][group] == [{"include-group": "test"}, f"replidict[{extras}]"]


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("make"), reason="needs make")
@pytest.mark.parametrize("target", [".package", ".group-test"])
@pytest.mark.parametrize("has_wheels", [True, False])
def test_the_pins_are_dropped_only_if_they_lack_wheels(tmp_path, target, has_wheels):
    """A script stands in for pip, and records its arguments."""
    (tmp_path / ".venv").mkdir()
    status = 0 if has_wheels else 1
    (tmp_path / "pip.sh").write_text(f'echo "$*" >> calls; case "$*" in *--only-binary*) exit {status};; esac')
    make = ["make", "-f", ROOT / "Makefile", "--old-file=.venv/.pip", "PIP_UNPINNED=sh pip.sh", f".venv/{target}"]
    subprocess.run(make, cwd=tmp_path, check=True, capture_output=True)
    calls = (tmp_path / "calls").read_text().splitlines()
    assert ["constraints.txt" in call for call in calls] == ([True] if has_wheels else [True, False])


INSTALLER = """\
#!/bin/sh
[ ! -e calls ] || { echo "$*" >> calls; exit; }
trap 'exit 1' INT
echo "$*" > calls
while :; do sleep 0.1; done
"""
"""Stands in for pip or apt-get. Its first call waits for Ctrl-C, and then exits with a status, as pip does. bash takes
that to mean that the program has dealt with the signal."""


def write_script(path, text):
    path.write_text(text)
    path.chmod(0o755)


def installations_despite_ctrl_c(command, folder, environment=None):
    """Run a command, and press Ctrl-C once it has called `INSTALLER`. Returns the arguments of the later calls."""
    calls = folder / "calls"
    with subprocess.Popen(command, cwd=folder, env=environment, start_new_session=True) as process:
        try:
            wait_until(lambda: calls.exists() and calls.read_text(), "the installation has begun")
            os.killpg(process.pid, signal.SIGINT)
            assert process.wait(30) != 0
        finally:
            with suppress(ProcessLookupError, PermissionError):  # the stand-ins never end by themselves
                os.killpg(process.pid, signal.SIGKILL)
    return calls.read_text().splitlines()[1:]


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("make"), reason="needs make")
@pytest.mark.parametrize("target", [".package", ".group-test"])
@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_ctrl_c_does_not_drop_the_pins(tmp_path, target, shell):
    """Ctrl-C stops `make demo` and `make test`. It is not mistaken for a pinned version that has no wheel."""
    (tmp_path / ".venv").mkdir()
    write_script(tmp_path / "pip", INSTALLER)
    make = ["make", "-f", ROOT / "Makefile", "--old-file=.venv/.pip", "PIP_UNPINNED=./pip", f"SHELL={shell}"]
    assert installations_despite_ctrl_c([*make, f".venv/{target}"], tmp_path) == []


@pytest.mark.slow
@needs_linux(".ci/run")
def test_ctrl_c_stops_the_installations_of_ci(tmp_path):
    """`.ci/run` goes on without a Debian package that can't be installed, but not after Ctrl-C."""
    (tmp_path / ".ci").mkdir()
    shutil.copy(ROOT / ".ci" / "run", tmp_path / ".ci")
    programs = tmp_path / "bin"  # the script finds no others, so it can't install anything
    programs.mkdir()
    for name in ("basename", "dirname", "realpath", "sleep"):
        (programs / name).symlink_to(shutil.which(name))
    write_script(programs / "apt-get", INSTALLER)
    write_script(programs / "id", "#!/bin/sh\necho 0")
    write_script(programs / "mktemp", "#!/bin/sh\nwhile :; do sleep 0.1; done")  # holds up the quick tests
    environment = {"PATH": str(programs), "PYTHON": sys.executable, "REPLIDICT_FIRST_SEED": "0"}
    assert installations_despite_ctrl_c([shutil.which("bash"), ".ci/run"], tmp_path, environment) == []
