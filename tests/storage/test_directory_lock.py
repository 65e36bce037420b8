"""The lock file shows whether a node process makes progress in loading."""

import os

from replidict.storage.directory_lock import LOADS_MAX, LoadWatch


def test_a_load_advances_only_when_the_lock_file_is_touched(tmp_path):
    """A node process may touch it any number of times. If several die in a row, only the first few count."""
    lock = tmp_path / "lock"
    watch = LoadWatch(tmp_path)
    assert not watch.has_advanced()
    lock.touch()
    assert not watch.has_advanced()  # an earlier run may have left the file
    for process in range(LOADS_MAX + 1):
        began = 100 * process
        for seconds in range(LOADS_MAX + 1):
            os.utime(lock, (began, began + seconds))
            assert watch.has_advanced() == (process < LOADS_MAX)
            assert not watch.has_advanced()
