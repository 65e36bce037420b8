"""After a rollback, an earlier release can use the archive and the history that this one has written."""

import os
import subprocess
import sys

import pytest

from replidict import Archive, Options, ReplicatedDict
from replidict.version import OLDEST
from tests.compat import old_release
from tests.compat.old_release import EARLIER_LEVELS

HELD = Options(max_feature_level=OLDEST.level)

ROLLED_BACK = """
import sys
from replidict import Archive, ReplicatedDict, __version__

assert __version__ == sys.argv[1]
for source in ("d", "archive"):
    assert [each.value for each in Archive(source).history("k")][-3:] == [1, 2, 3]
    assert Archive(source).at(Archive(source).history("k")[-2].revision)["k"] == 2
    ReplicatedDict.restore(source, source + "-restored")
    with ReplicatedDict(source + "-restored", timeout=120) as d:
        assert d["k"] == 3
with ReplicatedDict("d", archive="archive", timeout=120) as d:
    d["k"] = 4
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("release", old_release.PEERS)
def test_both_releases_read_and_continue_one_archive(tmp_path, release):
    """An earlier release can read, restore and continue the archive and the history that this release wrote, and this
    one can then continue them."""
    path = tmp_path / "d"
    archive = tmp_path / "archive"
    held = Options(max_feature_level=EARLIER_LEVELS[release])

    # Start from a restored dict, so that the archive has snapshots as well as segments.
    ReplicatedDict(tmp_path / "first", options=held, timeout=120).close()
    ReplicatedDict.restore(tmp_path / "first", path)

    def write(value, others=0):
        with ReplicatedDict(path, archive=archive, options=held, timeout=120) as d:
            d["k"] = value
            for number in range(others):
                d["other"] = str(number) * 500_000

    write(1)
    write(2, others=10)
    write(3)
    assert all(any(tmp_path.glob(each)) for each in ("archive/*/*.db", "archive/*/*.log", "d/history/*/*.log"))

    # The earlier release reads the archive, and writes the value 4.
    environment = os.environ | {"PYTHONPATH": str(old_release.sources(release))}
    subprocess.run([sys.executable, "-c", ROLLED_BACK, release], cwd=tmp_path, env=environment, check=True)
    write(5)
    assert len(os.listdir(archive)) == 1
    for source in (path, archive):
        assert [each.value for each in Archive(source).history("k")] == [1, 2, 3, 4, 5]


def test_the_last_revision_before_the_rise_without_a_history(tmp_path):
    """With `snapshot_retain=0`, the last revision from before the feature level rose can still be read. The node's
    state table is then the only starting point."""
    with ReplicatedDict(tmp_path / "first", options=HELD, timeout=120) as d:
        d["k"] = "right"
    ReplicatedDict.restore(tmp_path / "first", tmp_path / "d")
    with ReplicatedDict(tmp_path / "d", options=Options(snapshot_retain=0), timeout=120) as d:
        before = d.revision
        d["k"] = "wrong"
        assert Archive(tmp_path / "d").at(before) == {"k": "right"}
