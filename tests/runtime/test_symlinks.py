"""A `FollowedPath` leads where its links point, or else where they last pointed."""

import errno
import os
import shutil
import sys
from pathlib import Path

import pytest

from replidict.runtime.symlinks import FollowedPath
from tests.support.links import refusing

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="symbolic links need a privilege")


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A site whose current release links to a shared link, which leads to the folder "1"."""
    monkeypatch.chdir(tmp_path)
    for folder in ("releases/a", "releases/b", "shared/1", "shared/2"):
        Path(folder).mkdir(parents=True)
    Path("shared/live").symlink_to("1")
    for release in "ab":
        Path(f"releases/{release}/files").symlink_to("../../shared/live")
    Path("current").symlink_to("releases/a")
    return tmp_path.resolve()


def delete(name):
    return lambda: Path(name).unlink() if Path(name).is_symlink() else shutil.rmtree(name)


def link(name, target):
    def change():
        Path(name).unlink(missing_ok=True)
        Path(name).symlink_to(target)

    return change


def mkdir(name):
    return Path(name).mkdir


FILES = "releases/a/files"
CASES = {
    "nothing changes": (FILES, [], FILES, "shared/1"),
    "the release is deleted": (FILES, [delete("releases/a")], "shared/live", "shared/1"),
    "then a renewal": (FILES, [delete("releases/a"), link("shared/live", "2")], "shared/live", "shared/2"),
    "a renewal, then a deletion": (FILES, [link("shared/live", "2"), delete("shared/live")], "shared/2", "shared/2"),
    "a later link is deleted": (FILES, [delete("shared/live")], "shared/1", "shared/1"),
    "the link is made again": (FILES, [delete(FILES), link(FILES, "../../shared/2")], FILES, "shared/2"),
    "it is replaced by a folder": (FILES, [delete(FILES), mkdir(FILES)], FILES, FILES),
    "that folder is deleted": (FILES, [delete(FILES), mkdir(FILES), delete(FILES)], FILES, FILES),
    "it is pointed at nothing": (FILES, [link(FILES, "../../unmounted")], FILES, None),
    "it becomes a loop": (FILES, [link(FILES, "files")], "shared/live", "shared/1"),
    "its target is deleted": (FILES, [delete("shared/1")], FILES, None),
    "both are deleted": (FILES, [delete("releases/a"), delete("shared/1")], "shared/live", None),
    "a folder behind it is yet to be made": (f"{FILES}/new", [delete("releases/a")], "shared/live/new", "shared/1/new"),
    "its link is pointed elsewhere": (f"{FILES}/new", [link("shared/live", "2")], f"{FILES}/new", "shared/2/new"),
    "a deploy": ("current/files", [link("current", "releases/b"), delete("releases/a")], "current/files", "shared/1"),
    "during a deploy": ("current/files", [delete("current")], FILES, "shared/1"),
    "through ..": ("releases/a/../../shared/2", [delete("releases/a")], "shared/2", "shared/2"),
    "through .. of a folder that is yet to be made": ("new/../shared/2", [], "new/../shared/2", "new/../shared/2"),
    "no link": ("shared/2", [delete("shared")], "shared/2", "shared/2"),
}  # fmt: skip
"""The given path, what happens to the site, and then the current and the resolved path."""


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(("given", "changes", "current", "resolved"), CASES.values(), ids=CASES)
def test_where_a_path_leads(root, given, changes, current, resolved, is_restarted):
    """The path is used before each change. A process that gets its routes afterwards finds the same place."""
    path = FollowedPath(root / given)
    for change in changes:
        path.current()
        change()
    if is_restarted:
        path = FollowedPath(root / given, path.routes)
    assert path.current() == root / current or (is_restarted and resolved is None)
    assert path.is_dangling() == (resolved is None)
    assert resolved is None or path.resolved() == root / resolved


@pytest.mark.parametrize("code", [errno.EACCES, errno.ELOOP, errno.EIO], ids=errno.errorcode.get)
@pytest.mark.parametrize("was_used", [False, True])
def test_a_refused_link_is_not_bypassed(root, was_used, code):
    """Whoever uses the path gets the system's error. The link is followed again once the system allows that."""
    path = FollowedPath(root / FILES / "new")
    if was_used:
        path.current()
    with refusing(root / FILES, code):
        assert path.current() == path.resolved() == root / FILES / "new"
        with pytest.raises(OSError, match=os.strerror(code)):
            path.is_dangling()
    assert path.resolved() == root / "shared/1/new"


def test_a_link_that_is_refused_only_at_the_end_of_a_path(root, monkeypatch):
    """That is how `fs.protected_symlinks` works. A path through the link is valid."""

    def stat(path, *, original=os.stat, follow_symlinks=True):
        if follow_symlinks and Path(path) == root / FILES:
            raise PermissionError(errno.EACCES, "refused")
        return original(path, follow_symlinks=follow_symlinks)

    monkeypatch.setattr(os, "stat", stat)
    path = FollowedPath(root / FILES / "new")
    assert path.resolved() == root / "shared/1/new" and not path.is_dangling()


def test_a_refused_link_behind_a_deleted_one_is_not_bypassed(root):
    """Only the deleted link is replaced by its target."""
    path = FollowedPath(root / FILES)
    path.current()
    shutil.rmtree("releases/a")
    with refusing(root / "shared/live"):
        assert path.current() == path.resolved() == root / "shared/live"


@pytest.mark.parametrize("is_pointed_elsewhere", [False, True])
def test_a_refused_link_is_deleted(root, is_pointed_elsewhere):
    """Its old target counts only if it has pointed there to the last. A target that was refused never counts."""
    path = FollowedPath(root / FILES)
    path.current()
    if is_pointed_elsewhere:
        link(FILES, "../../shared/2")()
    with refusing(root / FILES):
        path.current()
    Path(FILES).unlink()
    assert path.resolved() == root / (FILES if is_pointed_elsewhere else "shared/1")
    assert path.is_dangling() == is_pointed_elsewhere


@pytest.mark.skipif(not Path("/proc/self/root").exists(), reason="needs /proc")
def test_the_links_of_proc_are_not_resolved(root):
    """They can lead into another mount namespace, where the same path is another folder."""
    given = Path(f"/proc/self/root{root}/shared/../shared/1")
    path = FollowedPath(given)
    assert path.resolved() == path.current() == given and not path.is_dangling()


def test_each_path_has_its_own_memory(root):
    """So a new dict never gets the directory of a closed one."""
    FollowedPath(root / FILES).current()
    shutil.rmtree("releases/a")
    assert FollowedPath(root / FILES).current() == root / FILES
