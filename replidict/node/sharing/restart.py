"""How a program with an open dict starts the node again, although a deploy may have changed the paths since.

The settings are those of the last node process, so their paths may be in a release that has been deleted.
"""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from replidict.errors import StorageError
from replidict.messages.copy_messages import NodeSettings
from replidict.runtime.threads import OWN_THREADS, CallInThread
from replidict.security import TLS, TLS_FILES, TlsFiles
from replidict.storage.archive.node_files import noted_archive
from replidict.storage.archive.urls import is_url
from replidict.storage.directory import Directory, has_node
from replidict.storage.lost_files import refuse_if_lost

ARCHIVE_WITHIN = 1.0
"""How long to look for the archive's folder, in seconds. Its file system may hang."""


class Restart:
    """Prepares the restarts of one open dict's node."""

    def __init__(self, own_settings: NodeSettings) -> None:
        """`own_settings` are the program's, whose paths replace those that no longer exist."""
        self._own_archive = own_settings.archive
        self._own_tls = None
        if own_settings.tls is not None:
            self._own_tls = TlsFiles(TLS(**own_settings.tls))
            self._own_tls.current()  # learns where the links lead

    def prepare(self, path: Path, settings: NodeSettings) -> tuple[Directory, NodeSettings]:
        """Lock the directory, and return it with the settings for the new node. Raises `StorageError` if that node
        would begin with an empty dict, or if the directory is locked."""
        is_empty = not has_node(path)
        if is_empty and settings.join is None and settings.discover is None:
            refuse_if_lost(path)  # if the node still runs, its error says how to save the data
            raise StorageError(
                f"{path} no longer has the files of this dict, so its node can't be started. Put them back or restore "
                "a backup, and then open the dict again"
            )
        directory = Directory(path)
        try:
            if is_empty:
                directory.new_identity()  # makes the node wait for its cluster, instead of creating another
            return directory, replace(settings, tls=self._tls(settings.tls), archive=self._archive(settings, path))
        except BaseException:
            directory.close()
            raise

    def _tls(self, tls: dict[str, Any] | None) -> dict[str, Any] | None:
        """Return the arguments for `TLS`, with the program's own file for each one that is missing."""
        if tls is None or self._own_tls is None:
            return tls
        own = self._own_tls.current()
        return tls | {name: getattr(own, name) for name in TLS_FILES if not os.path.exists(tls[name])}

    def _archive(self, settings: NodeSettings, path: Path) -> str | None:
        """Return the archive's location. If its folder is gone, use the one that the last node has followed its links
        to, or else the program's own."""
        archive = settings.archive
        if archive is None or is_url(archive):
            return archive
        others = noted_archive(path), self._own_archive
        folders = [each for each in others if each and each != archive and not is_url(each)]
        if not folders:
            return archive
        existing = filter(os.path.lexists, [archive, *folders])
        search = CallInThread(partial(next, existing, archive), f"{OWN_THREADS}find archive")
        return search.result() if search.wait(ARCHIVE_WITHIN) else archive
