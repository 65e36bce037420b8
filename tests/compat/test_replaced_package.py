"""A program with `share=True` keeps running while another release is installed. Its next node process is started by the
code in its memory, from the files on disk."""

import shutil
import subprocess
import sys

import pytest

from replidict import __version__
from tests.compat import old_release
from tests.support.clusters import wait_until
from tests.support.share import kill_node, node_processes
from tests.support.wheel import ROOT, files_from_outside

PROGRAM = """
import sys, replidict

options = replidict.Options(max_feature_level=8)
with replidict.ReplicatedDict(sys.argv[1], share=True, options=options, timeout=60) as d:
    d["kept"] = "value"
    print(replidict.__version__, flush=True)
    input()
    try:
        d["more"] = d.get("kept", linearizable=True)
        print(d["more"], d.members()[0].release)
    except replidict.ReplidictError as error:
        print(error)
"""


def install(release, site):
    """Replace the package as pip does. The compiled modules are copied along, to save time."""
    shutil.rmtree(site / "replidict", ignore_errors=True)
    tree = ROOT if release == __version__ else old_release.sources(release)
    shutil.copytree(tree / "replidict", site / "replidict")
    if release == __version__:
        for name, source in files_from_outside().items():
            (site / name).parent.mkdir(exist_ok=True)
            shutil.copy(source, site / name)


def go_on_after_replacing(before, after, tmp_path):
    """Return what the program prints after the package was replaced, and its node process was killed."""
    install(before, tmp_path)
    command = [sys.executable, "-c", PROGRAM, tmp_path / "d"]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        assert program.stdout.readline().strip() == before
        install(after, tmp_path)
        kill_node(tmp_path / "d")
        printed, _ = program.communicate("\n")
    wait_until(lambda: not node_processes(tmp_path / "d"), "the node process has ended")
    return printed.strip()


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("release", old_release.PEERS[::-1])
def test_a_program_goes_on_after_an_upgrade(release, tmp_path):
    """If this release is installed while a program of an earlier one runs, the program keeps working, and its next node
    process runs this release."""
    assert go_on_after_replacing(release, __version__, tmp_path) == f"value {__version__}"


@pytest.mark.exhaustive
@pytest.mark.parametrize("release", ["0.9.0", "1.3.3"])
def test_a_program_that_is_too_old_for_the_new_node_is_told_so(release, tmp_path):
    """If this release is installed while a program that is too old for it runs, the program's next write fails with an
    error that says to upgrade, not with an `ImportError`."""
    assert "upgrade it" in go_on_after_replacing(release, __version__, tmp_path)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("release", old_release.PEERS)
def test_a_program_goes_on_after_a_rollback(release, tmp_path):
    """If an earlier release is installed while a program of this one runs, the program keeps working, and its next node
    process runs the earlier release."""
    assert go_on_after_replacing(__version__, release, tmp_path) == f"value {release}"
