"""Follows the symbolic links to an archive's folder, also on a member that doesn't upload at present."""

from __future__ import annotations

from pathlib import Path

from typing_extensions import override

from replidict.runtime.symlinks import FollowedPath
from replidict.runtime.threads import HelperThread
from replidict.storage.archive.node_files import note_archive, noted_archive
from replidict.storage.archive.urls import is_url
from replidict.storage.directory import Directory

POLL_INTERVAL = 2.0
"""How often the links are followed, in seconds."""

JOIN_WITHIN = 0.5
"""How long closing a node waits for the thread, in seconds. The archive's file system may hang."""


def archive_folder(location: str | None, directory: Directory, *, may_be_restart: bool) -> FollowedPath | None:
    """Return the path of a node's archive, or None if it has no archive or that is at a URL.

    A node that its programs restart gets the settings of the last one, whose links may have been deleted. It then uses
    the location that the last node has noted. A program that starts a node afresh first replaces that note.
    """
    if location is None or is_url(location):
        return None
    noted = noted_archive(directory.path) if may_be_restart else None
    if noted is None or noted == location or is_url(noted):
        return FollowedPath(Path(location))
    return FollowedPath(Path(location), last_resolved=Path(noted))


class ArchiveLinks(HelperThread):
    """The thread that learns where the links lead before they are deleted. It notes that location in the node's
    directory, for `recover` and for a restart of the node."""

    def __init__(self, archive: FollowedPath, directory: Directory) -> None:
        super().__init__(self._repeat, "archive links")
        self._archive = archive
        self._directory = directory

    def _repeat(self) -> None:
        noted = None
        while True:
            location = self._archive.resolved()
            # The node may have been closed meanwhile, or have lost its directory.
            if location != noted and self._directory.lock.holds(self._directory.path):
                note_archive(self._directory.path, str(location))
                noted = location
            has_links = location != self._archive.given
            if not has_links or self._stopping.wait(POLL_INTERVAL):
                return

    @override
    def join(self, timeout: float | None = None) -> bool:
        return super().join(JOIN_WITHIN if timeout is None else timeout)
