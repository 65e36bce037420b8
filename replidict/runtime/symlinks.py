"""`FollowedPath`: a path that keeps working after a symbolic link in it was deleted.

Deployment tools give each release a folder with links to the shared files, and delete old releases. A node or an open
dict may outlive the release from which it has its paths. Resolving those once would not do, because links are also
pointed elsewhere, for instance to renew a certificate.

| The link                                      | The path then leads                                    |
|-----------------------------------------------|--------------------------------------------------------|
| exists, or was made again                     | where the link points now, even if there is nothing    |
| was replaced by a folder or a file            | there                                                  |
| was deleted, alone or with its folder         | where the link last pointed. Links there are followed  |
| was deleted, and so was its target            | nowhere                                                |
"""

from __future__ import annotations

import errno
import os
from collections import deque
from pathlib import Path

LINKS_MAX = 64
"""How many links are followed in one path. They may form a loop."""


class FollowedPath:
    """An absolute path, and where its links led when it was last used. Thread-safe.

    A *route* is a path to the same place with some of the links resolved.
    """

    def __init__(self, given: Path) -> None:
        """This doesn't access the file system, which may hang. So nothing is remembered until the first use."""
        self.given = given
        self._routes: list[Path] = []  # to the last link in the given path. Each has one more link resolved
        self._rest = Path()  # what follows that link. It need not exist
        self._route = given  # the route that was last used

    @property
    def has_links(self) -> bool:
        """Whether the path had a link when it was first used."""
        return self._rest != self.given.relative_to(self.given.anchor)

    def current(self) -> Path:
        """Return the given path or, while a link in it is missing, a path to where it last led."""
        route, _ = self._follow()
        return route / self._rest

    def resolved(self) -> Path:
        """Return `current` without links, so that missing folders can be created without replacing a deleted link.
        Raises `FileNotFoundError` if a link leads nowhere."""
        route, target = self._follow()
        if not os.path.exists(route):
            raise FileNotFoundError(errno.ENOENT, "A symbolic link leads nowhere", str(route))
        return target / self._rest

    def _follow(self) -> tuple[Path, Path]:
        """Return the route to use, and the same place without links."""
        if not self._routes:
            last_link = _last_link(self.given)
            self._rest = self.given.relative_to(last_link)
            self._route = last_link
            self._routes = [last_link]
        known = self._routes
        for number, route in enumerate(known):
            routes = _routes_from(route)
            was_pointed_elsewhere = routes[-1] not in known
            if was_pointed_elsewhere or os.path.exists(route):
                self._routes = known[:number] + routes
                self._route = route
                return route, routes[-1]
        return self._route, known[-1]


def _last_link(path: Path) -> Path:
    """Return a path up to its last link, or its root if it has none. `..` counts as a link, because it can lead out of
    a folder that is later deleted."""
    links = (each for each in (path, *path.parents) if each.name == ".." or os.path.islink(each))
    return next(links, Path(path.anchor))


def _routes_from(path: Path) -> list[Path]:
    """Return a path, followed by what it becomes when its links are resolved one by one."""
    routes = [path]
    resolved = Path()
    names = deque(path.parts)
    while names and len(routes) <= LINKS_MAX:
        name = names.popleft()
        step = resolved.parent if name == ".." else resolved / name
        if (target := _target_of(step)) is None:
            resolved = step
        else:
            routes.append(step.joinpath(*names))
            names.extendleft(reversed(target.parts))
    routes.append(resolved.joinpath(*names))
    return list(dict.fromkeys(routes))


def _target_of(path: Path) -> Path | None:
    """Return what a link contains, or None if there is no link."""
    try:
        return path.readlink() if path.is_symlink() else None
    except OSError:
        return None
