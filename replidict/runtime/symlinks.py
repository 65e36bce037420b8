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
| was pointed at itself                         | where the link last pointed, as if it was deleted      |
| is refused, as on a `nosymfollow` mount       | to the system's error, never around the link           |
| was refused with a new target, then deleted   | nowhere                                                |
"""

import errno
import os
import stat
from collections import deque
from collections.abc import Sequence
from pathlib import Path

LINKS_MAX = 64
"""How many links are followed in one path. They may form a loop."""


class FollowedPath:
    """An absolute path, and where its links led when it was last used. Thread-safe.

    A *route* is a path to the same place with some of the links resolved.
    """

    def __init__(self, given: Path, routes: Sequence[Path] = ()) -> None:
        """`routes` are those that an earlier process had for this path, if this one continues its work.

        This doesn't access the file system, which may hang. So no link is learned until the first use.
        """
        self.given = given
        self.routes = [*routes]
        """The routes to the last link in the given path. Each has one more link resolved."""
        self._last_used = routes[0] if routes else given

    def current(self) -> Path:
        """Return the given path or, while a link in it is missing, a path to where it last led.

        Like the other methods, this looks at the links and updates `routes`.
        """
        route, _ = self._follow()
        return route / self._rest

    def resolved(self) -> Path:
        """Return `current` without links, which stays valid if one of them is deleted just afterwards. A link
        that the system refuses to follow stays in the path."""
        _, target = self._follow()
        return target / self._rest

    def has_link(self) -> bool:
        """Whether the path has a link, even a deleted or refused one. A link that a folder has replaced is gone."""
        self._follow()
        return len(self.routes) > 1

    def is_dangling(self) -> bool:
        """Whether a link leads nowhere. Folders that are missing beyond the last link don't count. Raises `OSError` if
        the system refuses to follow the link."""
        _, target = self._follow()
        try:
            target.stat()
        except FileNotFoundError, NotADirectoryError:
            return len(self.routes) > 1  # a folder may have replaced the link
        return False

    @property
    def _rest(self) -> Path:
        """What follows the last link. It need not exist."""
        return self.given.relative_to(self.routes[0])

    def _follow(self) -> tuple[Path, Path]:
        """Return the first route that leads somewhere, and the same place without links. Learns the links on it."""
        if not self.routes:
            self._learn([_last_link(self.given)])
        remembered = self.routes  # another thread may replace the list
        for position, route in enumerate(remembered):
            walk = _routes_from(route)
            target = walk[-1]
            # If a link is missing, the walk ends at that link, and so with a route that is remembered.
            was_pointed_elsewhere = target not in remembered
            # With `fs.protected_symlinks`, Linux refuses a link only at the end of a path.
            if _is_refused(route, target) and _is_refused(route / self._rest, target):
                if was_pointed_elsewhere:  # forget the old target, but keep two routes, as every link has
                    self._learn([route, route], broken=remembered[:position])
                return route, route
            if was_pointed_elsewhere or (_is_real(target) and os.path.exists(route)):
                self._learn(walk, broken=remembered[:position])
                return route, target
        return self._last_used, remembered[-1]

    def _learn(self, walk: list[Path], broken: Sequence[Path] = ()) -> None:
        """Remember the routes of a walk. The `broken` ones stay before them, because their links may come back."""
        self._last_used = walk[0]
        self.routes = [*broken, *walk]


def _is_refused(route: Path, target: Path) -> bool:
    """Whether the system refuses to follow a route, although nothing on it is missing. `target` is the end of its walk.

    A loop gives the same error as a `nosymfollow` mount, but only the walk of a loop ends at a path with that error.
    """
    if _error_at(route) in (None, errno.ENOENT, errno.ENOTDIR):
        return False
    return _error_at(target) != errno.ELOOP


def _error_at(path: Path) -> int | None:
    """Return the `errno` with which the system fails to follow a path, or None if the path exists."""
    try:
        path.stat()
    except OSError as error:
        return error.errno
    return None


def _is_real(path: Path) -> bool:
    """Whether a path exists, and is not a link. One system call decides both, because links come and go."""
    try:
        return not stat.S_ISLNK(path.lstat().st_mode)
    except OSError:
        return False


def _last_link(path: Path) -> Path:
    """Return a path up to its last link, or its root if it has none."""
    links = filter(_is_link, (path, *path.parents))
    return next(links, Path(path.anchor))


def _is_link(path: Path) -> bool:
    """Whether a path ends in a link. The `..` of an existing folder counts, because that folder may be deleted."""
    return os.path.isdir(path) if path.name == ".." else os.path.islink(path)


def _routes_from(path: Path) -> list[Path]:
    """Return a path, followed by what it becomes when its links are resolved one by one."""
    routes = [path]
    resolved = Path()
    names = deque(path.parts)
    while names and len(routes) <= LINKS_MAX:
        name = names.popleft()
        # A link such as `/proc/1/root` doesn't lead where its content says, so leave all of `/proc` to the system.
        if resolved == Path("/proc"):
            names.appendleft(name)
            break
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
