"""Follows the symbolic links to an archive's folder, also on a member that doesn't upload at present.

A restarted node gets the path of the last one, whose links may be gone. Programs don't follow them, because the
archive's file system may hang. So a shared node notes them in the file `archive-links`. They count only for the same
`archive=`, and a program that starts the node afresh removes the file.
"""

from contextlib import suppress
from pathlib import Path
from typing import override

from replidict.runtime.symlinks import FollowedPath
from replidict.runtime.threads import HelperThread
from replidict.storage.archive.node_files import note_archive, note_routes, noted_routes
from replidict.storage.archive.urls import is_url
from replidict.storage.directory import Directory

POLL_INTERVAL = 2.0
"""How often the links are followed, in seconds."""

JOIN_WITHIN = 0.5
"""How long closing a node waits for the thread, in seconds. The archive's file system may hang."""


def archive_folder(location: str | None, directory: Directory, *, shared: bool) -> FollowedPath | None:
    """Return the path of a node's archive, or None if it has no archive or that is at a URL.

    A shared node may be restarted with the settings of the last one, after their links were deleted. So it goes on with
    the routes that the last node has noted.
    """
    if location is None or is_url(location):
        return None
    return FollowedPath(Path(location), noted_routes(directory.path, location) if shared else [])


class ArchiveLinks(HelperThread):
    """The thread that learns where the links lead before they are deleted. It keeps the archive's location in the
    node's directory valid for `recover`. For a shared node, it also notes the routes there."""

    def __init__(self, archive: FollowedPath, directory: Directory, *, shared: bool) -> None:
        super().__init__(self._repeat, "archive links")
        self._archive = archive
        self._directory = directory
        self._is_shared = shared
        self._noted_location = archive.given

    def _repeat(self) -> None:
        while self._archive.has_link():
            self._note(self._archive.current())
            if self._stopping.wait(POLL_INTERVAL):
                return
        self._note(self._archive.given)

    def _note(self, location: Path) -> None:
        """Record in the node's directory where the archive is now, and for a shared node also the routes to it."""
        path = self._directory.path
        if not self._directory.lock.holds(path):  # the node has been closed meanwhile, or has lost its directory
            return
        if location != self._noted_location:
            note_archive(path, str(location))
            self._noted_location = location
        if self._is_shared and len(self._archive.routes) > 1:
            with suppress(OSError):  # the node reports a full disk, and the next round tries again
                note_routes(path, str(self._archive.given), self._archive.routes)

    @override
    def join(self, timeout: float | None = None) -> bool:
        return super().join(JOIN_WITHIN if timeout is None else timeout)
