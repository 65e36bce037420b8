"""Follows the symbolic links to an archive's folder, also on a member that doesn't upload at present."""

from __future__ import annotations

from typing_extensions import override

from replidict.runtime.symlinks import FollowedPath
from replidict.runtime.threads import HelperThread
from replidict.storage.archive.node_files import note_archive
from replidict.storage.directory import Directory

POLL_INTERVAL = 2.0
"""How often the links are followed, in seconds."""

JOIN_WITHIN = 0.5
"""How long closing a node waits for the thread, in seconds. The archive's file system may hang."""


class ArchiveLinks(HelperThread):
    """The thread that learns where the links lead before they are deleted. It also keeps the archive's location in the
    node's directory current, for `recover` and for a program that restarts the node."""

    def __init__(self, archive: FollowedPath, directory: Directory) -> None:
        super().__init__(self._repeat, "archive links")
        self._archive = archive
        self._directory = directory

    def _repeat(self) -> None:
        noted = self._archive.given
        while True:
            location = self._archive.current()
            # The node may have been closed meanwhile, or have lost its directory.
            if location != noted and self._directory.lock.holds(self._directory.path):
                note_archive(self._directory.path, str(location))
                noted = location
            if not self._archive.has_links or self._stopping.wait(POLL_INTERVAL):
                return

    @override
    def join(self, timeout: float | None = None) -> bool:
        return super().join(JOIN_WITHIN if timeout is None else timeout)
