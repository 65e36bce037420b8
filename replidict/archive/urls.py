"""Where an archive is: a folder, or a URL that fsspec opens.

Rules:

1. fsspec is imported only when a URL is used.
2. A URL may contain credentials, before the host or in its query. Messages show neither, also if a driver quotes them.
3. Nothing is cached, because other processes change the archive.
4. An object store shows a file only once it is complete. Elsewhere, a file is written under another name, and renamed.
"""

from __future__ import annotations

import os
import re
import secrets
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from typing_extensions import override

from replidict.archive.places import UNFINISHED, ArchivePlace, Folder
from replidict.errors import StorageError
from replidict.runtime.paths import expand_home
from replidict.storage.directory import absolute, describe_error

S3 = ("s3", "s3a")
OBJECT_STORES = {
    **dict.fromkeys(S3, "s3fs"),
    **dict.fromkeys(("gs", "gcs"), "gcsfs"),
    **dict.fromkeys(("az", "abfs"), "adlfs"),
}
"""The protocols of rule 4, and the packages with their drivers."""

_LIKE_URL = re.compile(r"[A-Za-z][\w+.-]+:/|.*://", re.DOTALL)
# A password may contain any character, but an "@" in a path is not the end of one.
_URL = re.compile(r"([A-Za-z][\w+.-]+)://(?:((?=[^/?]*[:@]).*)@)?([^?]*)(?:\?(.*))?", re.DOTALL)


def is_url(location: object) -> bool:
    """Whether this is meant as a URL, though it may be invalid."""
    return isinstance(location, str | os.PathLike) and _LIKE_URL.match(os.fsdecode(location)) is not None


def place_at(location: str | os.PathLike[str]) -> ArchivePlace:
    """Return the place that a folder or URL stands for, without accessing it.

    Raises `ValueError` if `location` is invalid, or `StorageError` if a package is missing.
    """
    if not isinstance(location, str | os.PathLike) or not os.fspath(location):
        raise ValueError("an archive must be given as the path of a folder, or as a URL such as 's3://bucket/dict'")
    if not is_url(location):
        return Folder(expand_home(location).absolute())
    url = os.fsdecode(location)
    if url.startswith("file://"):
        return Folder(Path(unquote(url.removeprefix("file://"))).absolute())
    return RemoteFolder(_FileSystem(url))


def upload_location(archive: str | os.PathLike[str], path: str | os.PathLike[str]) -> str:
    """Check `archive=` for the node in the directory `path`. Returns it in a form that any process can open. Raises the
    same errors as `place_at`."""
    place = place_at(archive)
    if not isinstance(place, Folder):
        return os.fsdecode(archive)
    if Path(os.path.abspath(place.path)).is_relative_to(os.path.abspath(absolute(path))):
        raise ValueError(f"archive={str(place)!r} would be lost with the node's directory: give a folder elsewhere")
    return str(place)


def shown(location: str) -> str:
    """Return a folder or a valid URL without its credentials."""
    match = _URL.fullmatch(location)
    return location if match is None else f"{match[1]}://{re.split('[&#]', match[3])[0].rstrip('/')}"


class _FileSystem:
    """The file system of a URL. It connects when it is first used."""

    def __init__(self, url: str) -> None:
        if (match := _URL.fullmatch(url)) is None or not match[3].strip("/"):
            raise ValueError(
                "the URL of an archive must be a str like 's3://bucket/dict', with one protocol and a path"
            )
        self.protocol, self.shown = match[1], shown(url)
        _import_driver(self.protocol, self.shown)
        given = dict(pair.partition("=")[::2] for pair in (match[4] or "").split("&") if pair)
        self._options = {name: {"true": True, "false": False}.get(text, unquote(text)) for name, text in given.items()}
        user, _, password = (match[2] or "").partition(":")
        hidden = [password or user, *(text for name, text in given.items() if name != "endpoint_url")]
        self._hidden = sorted({form for text in hidden if len(text) > 3 for form in (text, unquote(text))}, key=len)
        self._url = url[: match.end(3)]
        if user and self.protocol in S3:  # unlike other drivers, s3fs doesn't look for them
            self._url, self._options = self.shown, self._options | {"key": unquote(user), "secret": unquote(password)}
        self._opened: tuple[Any, str] | None = None

    @contextmanager
    def opened(self) -> Iterator[tuple[Any, str]]:
        """Yield fsspec's file system, and the archive's path in it. Any error of the driver becomes an `OSError`."""
        try:
            if self._opened is None:
                import fsspec

                from replidict.archive.driver_loop import driver_loop

                options: dict[str, Any] = self._options | {"skip_instance_cache": True, "use_listings_cache": False}
                if fsspec.get_filesystem_class(self.protocol).async_impl:
                    options["loop"] = driver_loop()
                files, root = fsspec.url_to_fs(self._url, **options)
                self._opened = files, root.rstrip("/")
            yield self._opened
            if self.protocol in S3 and not threading.main_thread().is_alive():
                import asyncio

                # s3fs closes its connections at exit, but before the last upload, which opens them again.
                # Its `close_session` waits for only 0.1 s, so the next request could get a half-closed session.
                files = self._opened[0]
                asyncio.run_coroutine_threadsafe(files.s3.close(), files.loop).result()
            return
        except Exception as error:  # noqa: BLE001 -- each driver has exceptions of its own
            kind, text = FileNotFoundError if isinstance(error, FileNotFoundError) else OSError, describe_error(error)
        if kind is OSError and self.protocol not in OBJECT_STORES:
            self._opened = None  # drivers with a single connection don't reconnect
        for hidden in reversed(self._hidden):
            text = text.replace(hidden, "***")
        raise kind(text) from None


def _import_driver(protocol: str, name: str) -> None:
    packages = " ".join(["'replidict[archive]'", *([OBJECT_STORES[protocol]] if protocol in OBJECT_STORES else [])])
    try:
        import fsspec

        fsspec.get_filesystem_class(protocol)
    except ImportError as error:
        raise StorageError(f"{name} needs fsspec and its driver ({error}): pip install {packages}") from None
    except ValueError:
        raise ValueError(f"{name}: fsspec doesn't know the protocol {protocol!r}") from None


class RemoteFolder(ArchivePlace):
    """A folder of one of fsspec's file systems."""

    def __init__(self, system: _FileSystem, folder: str = "") -> None:
        """`folder` is empty for the URL itself, and otherwise begins with a slash."""
        self._system, self._folder = system, folder

    @override
    def __str__(self) -> str:
        return self._system.shown + self._folder

    def _list(self) -> list[tuple[str, bool]]:
        """Return the names in this folder, and whether each is a folder. fsspec's `find` would ignore errors."""
        with self._system.opened() as (files, root):
            try:
                found = files.ls(root + self._folder, detail=True)
            except FileNotFoundError:
                if not self._folder and self._system.protocol in OBJECT_STORES:
                    with suppress(PermissionError):  # the credentials may be limited to the archive
                        files.ls(root.partition("/")[0])  # a bucket that is missing is not an empty archive
                return []
        paths = {each["name"].rstrip("/"): each["type"] == "directory" for each in found}
        paths.pop(root + self._folder, None)  # some tools store an object for each folder
        return [(path.rpartition("/")[2], is_folder) for path, is_folder in paths.items()]

    @override
    def folders(self) -> list[str]:
        return [name for name, is_folder in self._list() if is_folder]

    @override
    def names(self) -> list[str]:
        found: list[str] = []
        for name, is_folder in self._list():
            found += [f"{name}/{inner}" for inner in self.sub(name).names()] if is_folder else [name]
        return found

    @override
    def read(self, name: str) -> bytes:
        with self._system.opened() as (files, root):
            return bytes(files.cat_file(f"{root}{self._folder}/{name}"))

    @override
    @contextmanager
    def local(self, name: str) -> Iterator[Path]:
        with tempfile.TemporaryDirectory(prefix="replidict-") as folder:
            copy = Path(folder, name.rpartition("/")[2])
            with self._system.opened() as (files, root):
                files.get_file(f"{root}{self._folder}/{name}", str(copy))
            yield copy

    @override
    def written_at(self, name: str) -> float | None:
        with self._system.opened() as (files, root), suppress(NotImplementedError):  # some drivers have no file times
            return float(files.modified(f"{root}{self._folder}/{name}").timestamp())
        return None

    @override
    def write(self, name: str, content: bytes | Path) -> None:
        with self._system.opened() as (files, root):
            first = target = f"{root}{self._folder}/{name}"
            if self._system.protocol not in OBJECT_STORES:
                files.makedirs(target.rpartition("/")[0], exist_ok=True)
                first = f"{target}.{secrets.token_hex(4)}{UNFINISHED}"
            if isinstance(content, bytes):
                files.pipe_file(first, content)
            else:
                files.put_file(str(content), first)
            if first != target:
                files.mv(first, target)

    @override
    def remove(self, name: str) -> None:
        with self._system.opened() as (files, root), suppress(FileNotFoundError):
            files.rm_file(f"{root}{self._folder}/{name}")

    @override
    def sub(self, name: str) -> RemoteFolder:
        return RemoteFolder(self._system, f"{self._folder}/{name}")
