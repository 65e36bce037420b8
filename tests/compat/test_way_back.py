"""Nothing but the operator closes the way back to an earlier release."""

import datetime as dt
import os
import subprocess
import sys

import pytest
from click.testing import CliRunner

from replidict import Options, ReplicatedDict
from replidict.cli.main import main
from replidict.contrib.opened import open_dict
from replidict.contrib.patroni_config import Section
from replidict.contrib.settings import settings_of
from replidict.messages import copy_messages as msg
from replidict.node import feature_level
from replidict.node.lifecycle import node_runner
from replidict.runtime.threads import clock
from replidict.storage.directory import level_of
from replidict.transport import unix
from replidict.version import LEVEL, OLDEST
from tests.compat.old_release import EARLIER_LEVELS, LOWER, sources
from tests.support.clusters import wait_until

HELD = Options(max_feature_level=OLDEST.level)
SHARES = pytest.mark.skipif(sys.platform == "win32", reason="earlier releases can't share a dict there")


@pytest.fixture
def path(tmp_path):
    with ReplicatedDict(tmp_path / "held", options=HELD) as d:
        d["k"] = 1
        d["k"] = 2
    return tmp_path / "held"


def test_revert_leaves_a_stopped_directory_at_its_level(path):
    """`revert` on a stopped directory doesn't raise its feature level, although the command doesn't know the program's
    `max_feature_level`."""
    result = CliRunner().invoke(main, ["revert", str(path), "--at", "1"])
    assert (result.exit_code, level_of(path)) == (0, OLDEST.level), result.output


def test_a_restore_to_before_the_rise_has_the_old_level(path, tmp_path):
    """A restore to a revision or a time from before the feature level rose gives a directory at the old level."""
    moment = dt.datetime.now(dt.UTC) + dt.timedelta(seconds=1)  # times are kept to the second
    wait_until(lambda: dt.datetime.now(dt.UTC) > moment, "the moment has passed")
    with ReplicatedDict(path) as d:
        d["k"] = 3

    # The fixture wrote revisions 1 and 2 at the old level. Revision 3 came after the rise.
    for number, (at, level) in enumerate({2: OLDEST.level, moment: OLDEST.level, 3: LEVEL}.items()):
        ReplicatedDict.restore(path, tmp_path / str(number), at=at)
        assert level_of(tmp_path / str(number)) == level


@SHARES
def test_a_program_holds_the_level_of_a_node_that_it_shares(path):
    """A program with `max_feature_level` holds the level of a shared node, even if that node was started without the
    option."""
    with ReplicatedDict(path, share=True) as first, ReplicatedDict(path, share=True, options=HELD):
        first["k"] = 3
        wait_until(lambda: "has max_feature_level" in str(first.status().level_waits_for), "the level is held")


@SHARES
def test_a_program_of_the_previous_release_may_have_a_lower_limit(path):
    """Release 2.0.0 allows `max_feature_level=7`. Such a program can share a node, and holds its level at 8."""
    attach = msg.Attach(msg.VERSION, OLDEST.version, os.getpid(), level=OLDEST.level, max_feature_level=7)
    with ReplicatedDict(path, share=True) as d, unix.call(path) as old:
        assert unix.ask(old, msg.encode(attach), 60)
        wait_until(lambda: "has max_feature_level=8" in str(d.status().level_waits_for), "the level is held")
        d["k"] = 3


@SHARES
def test_the_wait_for_programs_does_not_run_out_during_a_hold(path, monkeypatch):
    """Time during which `max_feature_level` held the level doesn't count towards the wait for old programs. So one
    short script that forgets the option doesn't raise the level."""
    monkeypatch.setattr(sys, "frozen", True, raising=False)  # the node runs in this process
    monkeypatch.setattr(feature_level, "PROGRAMS_WAIT", 3600.0)
    with monkeypatch.context() as two_hours_ago:
        two_hours_ago.setattr(node_runner, "clock", lambda: clock() - 7200)
        ReplicatedDict(path, share=True, options=HELD, timeout=60).close()
    ReplicatedDict(path, share=True, timeout=60).close()
    assert level_of(path) == OLDEST.level


@pytest.mark.exhaustive
@SHARES
def test_the_wait_begins_again_after_an_earlier_release_has_run(path, monkeypatch):
    """If an earlier release has opened the directory in between, the wait before the feature level rises starts again,
    because that release's programs may be about to reconnect."""
    monkeypatch.setattr(sys, "frozen", True, raising=False)  # the node runs in this process
    monkeypatch.setattr(feature_level, "PROGRAMS_WAIT", 3600.0)
    with monkeypatch.context() as two_hours_ago:
        two_hours_ago.setattr(node_runner, "clock", lambda: clock() - 7200)
        ReplicatedDict(path, share=True, timeout=60).close()
    program = "import replidict, sys; replidict.ReplicatedDict(sys.argv[1]).close()"
    subprocess.run([sys.executable, "-c", program, path], cwd=sources(LOWER), check=True)
    ReplicatedDict(path, share=True, timeout=60).close()
    assert level_of(path) == EARLIER_LEVELS[LOWER]


def test_a_url_can_hold_the_level(tmp_path):
    """`max_feature_level` can be given in a URL, which is the only setting that many applications accept."""
    url = f"replidict://{tmp_path.as_posix()}?share=false&max_feature_level={OLDEST.level}"
    with open_dict(**settings_of(url, {})) as d:
        assert d.status().feature_level == OLDEST.level


def test_patronis_url_can_hold_the_level():
    """`max_feature_level` can be given in the URL in Patroni's `data_dir`, since Patroni's section has a fixed list of
    settings."""
    url = f"replidict:///data?address=127.0.0.1:7000&peers=&max_feature_level={OLDEST.level}"
    assert Section.parse({"data_dir": url}).arguments()["options"] == HELD
