"""Opens the location of an archive: a local folder, or a URL that fsspec supports, such as that of an S3 bucket.

Rules:

1. fsspec is imported only when a URL is used.
2. A URL may contain credentials, before the host or in its query. Messages show neither, also if a driver quotes them.
3. Nothing is cached, because other processes change the archive.
4. An object store shows a file only once it is complete. Elsewhere, a file is written under another name, and renamed.
5. After an error, the driver is replaced. The new one connects again, and reads its credentials again. The driver
   of an object store reconnects by itself and takes over 10 MiB, so it is replaced only now and then, or once the
   credentials for S3 have changed.
6. A URL is refused if releases before 2.0 have read it differently, because the archive would move. Some places are
   refused only for uploads, so that what they already have can be read.
7. At exit, a driver's finalizers wait for the last upload. Some drivers create them in their first request, so an exit
   during that request closes the driver, which is then replaced.
"""

import gc
import os
import re
import secrets
import shlex
import tempfile
import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any, override
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from replidict.errors import StorageError
from replidict.options import parse_boolean
from replidict.runtime.files import surely_exists
from replidict.runtime.finalizers import postpone_finalizers
from replidict.runtime.operating_system import path_in_url
from replidict.runtime.paths import MOVE_DATA, expand_home, refuse_remote
from replidict.runtime.threads import clock
from replidict.storage.archive.places import UNFINISHED, ArchivePlace, Folder
from replidict.storage.damage import describe_error
from replidict.storage.directory import absolute

S3 = ("s3", "s3a")
"""The protocols that stand for S3."""

OBJECT_STORES = {
    **dict.fromkeys(S3, "s3fs"),
    **dict.fromkeys(("gs", "gcs"), "gcsfs"),
    **dict.fromkeys(("az", "abfs"), "adlfs"),
}
"""The protocols on which a file appears only once it is complete, and the packages with their drivers."""

SFTP = ("sftp", "ssh")
_PACKAGES = OBJECT_STORES | dict.fromkeys(SFTP, "paramiko") | dict.fromkeys(S3, '"s3fs>=2025.3"')
"""What to install for each protocol. Beside boto3, a bare `s3fs` may resolve to 0.4.2, with which uploads fail."""

CHUNK_BYTES = 8 * 1024 * 1024
"""How much of a file is sent to an object store at a time. By default, s3fs holds ten chunks of 50 MiB in memory."""

REPLACE_AFTER = 300.0
"""For how many seconds the driver of an object store is kept in spite of errors."""

_PUBLIC_OPTIONS = ("endpoint_url", "profile", "key_filename", "host_key_policy", "username", "account_name", "project")
# These options are strings even if they consist of digits.
_TEXT_OPTION = re.compile(r"key|secret|pass|token|credential|sig|user|name|acc(oun)?t|profile|project|host|path|id$")

_EXAMPLES = "'s3://bucket/dict' or 'sftp://user@host/dict'"

_LIKE_URL = re.compile(r"[A-Za-z][\w+.-]+:/|.*://", re.DOTALL)


def is_url(location: object) -> bool:
    """Whether this is meant as a URL, though it may be invalid."""
    return isinstance(location, str | os.PathLike) and _LIKE_URL.match(os.fsdecode(location)) is not None


def place_at(location: str | os.PathLike[str], *, for_uploads: bool = False) -> ArchivePlace:
    """Return the place that a folder or URL stands for, without accessing it.

    Raises `ValueError` if `location` is invalid, or `StorageError` if a package is missing.
    """
    if not isinstance(location, str | os.PathLike) or not os.fspath(location):
        raise ValueError(f"an archive must be given as the path of a folder, or as a URL such as {_EXAMPLES}")
    text = os.fsdecode(location)
    if _is_remote(text):
        return RemoteFolder(_FileSystem(text, for_uploads))
    path = Path(path_in_url(text.removeprefix("file://"))) if is_url(text) else expand_home(location)
    if for_uploads or not surely_exists(path):
        _refuse_misleading_folder(text)
    return Folder(path.absolute())


def _is_remote(location: str) -> bool:
    return is_url(location) and not location.startswith("file://")


def _refuse_misleading_folder(location: str) -> None:
    """Raise `ValueError` for a local folder that seems to have a host or options. As in fsspec, all that follows
    `file://` is the path."""
    if not is_url(location):
        refuse_remote(location, "the archive", f"give a URL such as {_EXAMPLES}. {MOVE_DATA}")
    elif not re.match(r"file://([/\\]|\.\.?[/\\]|[A-Za-z]:)", location):
        raise _mistake("file://NAME would be a folder in the working directory, not on a host: write file:///FOLDER")
    elif re.search(r"\?\w+=", location):
        raise _mistake("file:// takes no options, so what follows ? would be a part of the path: remove that")


def _mistake(text: str) -> ValueError:
    return ValueError(f"in the URL of the archive, {text}. {MOVE_DATA}")


def upload_location(archive: str | os.PathLike[str], path: str | os.PathLike[str]) -> str:
    """Check `archive=` for the node in the directory `path`. Returns it in a form that any process can open. Raises the
    same errors as `place_at`."""
    place = place_at(archive, for_uploads=True)
    if not isinstance(place, Folder):
        return os.fsdecode(archive)
    if Path(os.path.abspath(place.path)).is_relative_to(os.path.abspath(absolute(path))):
        raise ValueError(f"archive={str(place)!r} would be lost with the node's directory: give a folder elsewhere")
    return str(place)


def _split(url: str) -> SplitResult:
    """Split a URL. Raises `ValueError`, which shows no part of it."""
    parts = None
    match = re.match(r"([a-z][a-z0-9_+.-]*):(//.*)", url, re.DOTALL)  # `urlsplit` takes no _ in a protocol
    protocol, rest = match.groups() if match else ("", url)
    with suppress(ValueError):  # its message may quote the password
        parts = urlsplit(rest, scheme=protocol, allow_fragments=False)
    # `urlsplit` drops tabs and line breaks, and ends the credentials at the first /, ? or #.
    is_cut_short = parts is not None and re.search("[:@]", parts.netloc) and "@" in parts.path + parts.query
    if parts is None or is_cut_short or re.search(r"[\t\r\n]|^[^/]*//[^/?]*#", url):
        raise ValueError(
            "the URL of the archive is ambiguous. In its credentials and options, write %2F for /, %3F for ?, %23 for "
            "#, %40 for @, %5B for [ and %5D for ], and remove any tab or line break"
        )
    return parts


def shown(location: str) -> str:
    """Return a folder or a valid URL without its credentials."""
    return _address_of(_split(location)).rstrip("/") if _is_remote(location) else location


def without_credentials(location: str) -> str:
    """Like `shown`, but keep what is needed to reach the archive and is not secret, such as `endpoint_url`."""
    if not _is_remote(location):
        return location
    parts = _split(location)
    user = f"{parts.username}@" if parts.username and parts.scheme in SFTP else ""
    public = [pair for pair in parts.query.split("&") for name, text in parse_qsl(pair) if not _is_secret(name, text)]
    return f"{_address_of(parts, user)}?{'&'.join(public)}".removesuffix("?")


def _address_of(parts: SplitResult, user: str = "") -> str:
    """Return a URL's protocol, host and path up to any & or #, because misplaced credentials may follow."""
    host = parts.netloc.rpartition("@")[2]
    return f"{parts.scheme}://{user}{re.split('[&#]', host + parts.path)[0]}"


def for_shell(location: str) -> str:
    """Return an archive as an argument for an advised command. A variable stands in for a URL with credentials."""
    if without_credentials(location) == location:
        return shlex.quote(location)
    return '"${REPLIDICT_ARCHIVE:?set it to the URL of the archive, with its credentials}"'


def _options_in(query: str) -> dict[str, str]:
    """Return the options in a URL's query. Raises `ValueError`."""
    if "+" in query:
        raise _mistake("a + in an option may stand for a space: write %2B for +, or %20 for a space")
    options: dict[str, str] = {}
    for name, text in parse_qsl(query, keep_blank_values=True):
        if name in options:
            raise _mistake(f"{name}= is repeated: keep only the last one")
        options[name] = text
    return options


def _parse_option(name: str, text: str) -> str | float:
    if text.lower() in ("true", "false"):
        return parse_boolean(text)
    if re.fullmatch(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?", text) and not _TEXT_OPTION.search(name.lower()):
        return float(text) if "." in text else int(text)
    return text


def _is_secret(name: str, text: str) -> bool:
    value = _parse_option(name, text)
    return isinstance(value, str) and (name not in _PUBLIC_OPTIONS or "@" in value)


def _credentials_in(parts: SplitResult) -> dict[str, str]:
    """Return the credentials before the host as options, if the driver needs them so. s3fs doesn't look for them, and
    fsspec would not decode those for SFTP."""
    user = unquote(parts.username or "")
    password = unquote(parts.password or "")
    if user and parts.scheme in S3:
        return {"key": user, "secret": password}
    if user and parts.scheme in SFTP:
        return {"username": user, "password": password} if password else {"username": user}
    return {}


def _texts_to_mask(protocol: str, query: dict[str, str], user: str, password: str) -> list[str]:
    """Return the credentials of a URL as a driver may quote them in its errors, shortest first."""
    texts = [text for name, text in query.items() if _is_secret(name, text)]
    texts.append(password if protocol in SFTP else password or user)  # elsewhere, a user alone may be a token
    forms: set[str] = set()
    for text in texts:
        if len(text) > 3:  # shorter ones would also match ordinary words
            forms.update((text, unquote(text)))
    return sorted(forms, key=len)


class _FileSystem:
    """The file system of a URL. It connects when it is first used."""

    def __init__(self, url: str, for_uploads: bool) -> None:
        """Parse an archive's URL. Doesn't connect yet. Raises `ValueError` if the URL is invalid."""
        parts = _split(url)
        path = parts.netloc.rpartition("@")[2] + parts.path  # with the host
        if not url.startswith(f"{parts.scheme}://") or not path.strip("/"):
            raise ValueError(f"the URL of an archive must be a str like {_EXAMPLES}, with one protocol and a path")
        self.protocol = parts.scheme
        self.shown = shown(url)
        self._is_for_uploads = for_uploads
        if for_uploads and self.protocol == "ftp":
            raise ValueError(f"{self.shown}: the driver for FTP hides errors, so uploads could be lost: use sftp://")
        if for_uploads and re.search(r"&\w+=", path):
            raise _mistake("what follows & would be a part of the path: put ? before the first option")
        _import_driver(self.protocol, self.shown)
        query = _options_in(parts.query)
        self._secret_texts = _texts_to_mask(self.protocol, query, parts.username or "", parts.password or "")

        # The driver gets the URL without its query. For S3 and SFTP, the credentials become options instead.
        credentials = _credentials_in(parts)
        self._url = self.shown if credentials else url.partition("?")[0]
        if (credentials and "&" in path) or ((credentials or self.protocol in SFTP) and "#" in path):
            raise _mistake("the path would be cut off at # or &: end it there, and put ? before the first option")
        if repeated := sorted(credentials.keys() & query.keys()):
            raise _mistake(f"{repeated[0]}= is also given before the host: remove the option")
        self._options = {name: _parse_option(name, text) for name, text in query.items()} | credentials
        self._opened: tuple[Any, str] | None = None
        self._connected_at: float | None = None
        self._credentials: object = None  # `_aws_settings()` at `_connected_at`
        self._sentinel: weakref.finalize[[], Any] | None = None  # dead if the exit has come too early (rule 7)

    def _connect(self) -> tuple[Any, str]:
        """Create a driver. Returns fsspec's file system, and the archive's path in it."""
        import fsspec

        from replidict.storage.archive.driver_loop import driver_loop

        options: dict[str, Any] = self._options | {"skip_instance_cache": True, "use_listings_cache": False}
        if self.protocol in SFTP:
            from replidict.storage.archive.sftp import SftpDriver

            server = _split(self._url)
            options.setdefault("port", server.port or 22)
            return SftpDriver(server.hostname, must_save_key=self._is_for_uploads, **options), server.path
        if fsspec.get_filesystem_class(self.protocol).async_impl:
            options["loop"] = driver_loop()
        if OBJECT_STORES.get(self.protocol) in ("s3fs", "adlfs"):
            options.setdefault("max_concurrency", 1)  # each concurrent request has a buffer
        if self.protocol in OBJECT_STORES:
            if self._connected_at is not None:
                gc.collect()  # the last driver has reference cycles, and a large process rarely collects those
            self._connected_at = clock()
            self._credentials = _aws_settings()
        files, root = fsspec.url_to_fs(self._url, **options)
        postpone_finalizers(files)
        self._sentinel = weakref.finalize(files, lambda: None)
        return files, root.rstrip("/")

    def _is_worth_replacing(self) -> bool:
        """Whether to replace a driver that has failed. An object store's driver takes much memory and reconnects by
        itself, so it is replaced only after `REPLACE_AFTER` seconds, if it is closed, or if the AWS credentials have
        changed."""
        if self._sentinel is not None and not self._sentinel.alive:
            return True
        if self._connected_at is None or clock() >= self._connected_at + REPLACE_AFTER:
            return True
        return self._credentials != _aws_settings()

    def disconnect(self) -> None:
        """Drop the driver, so that the next request creates a new one."""
        opened = self._opened
        self._opened = None
        if opened is not None and self.protocol in SFTP:
            opened[0].close()

    def _connected(self) -> tuple[Any, str]:
        """Like `_connect`, but reuse the last driver, unless its SFTP server has ended the connection."""
        if self._opened is not None and self.protocol in SFTP and not self._opened[0].is_connected():
            self.disconnect()
        self._opened = self._opened or self._connect()
        return self._opened

    @contextmanager
    def opened(self) -> Iterator[tuple[Any, str]]:
        """Yield fsspec's file system, and the archive's path in it. Any error of the driver becomes an `OSError`."""
        try:
            files, root = self._connected()
            try:
                yield files, root
            finally:
                postpone_finalizers(files)  # some drivers create theirs in their first request
            return
        except Exception as error:  # noqa: BLE001 -- each driver has exceptions of its own
            error_type = FileNotFoundError if isinstance(error, FileNotFoundError) else OSError
            text = describe_error(error)
        # Raise outside the handler, so that the new error doesn't refer to the driver's, which may quote credentials.
        if error_type is OSError and self._is_worth_replacing():
            self.disconnect()
        for secret in reversed(self._secret_texts):
            text = text.replace(secret, "***")
        raise error_type(text) from None


def _aws_settings() -> object:
    """Return a value that changes with the variables and files from which s3fs reads fixed credentials."""
    found: list[object] = [hash(pair) for pair in os.environ.items() if pair[0].startswith("AWS_")]
    for variable, default in (("AWS_SHARED_CREDENTIALS_FILE", "credentials"), ("AWS_CONFIG_FILE", "config")):
        with suppress(OSError):
            status = os.stat(os.path.expanduser(os.environ.get(variable, f"~/.aws/{default}")))
            found.append((status.st_ino, status.st_size, status.st_ctime_ns))
    return found


def _import_driver(protocol: str, name: str) -> None:
    """Import fsspec's driver for a protocol, or raise an error that says what is wrong. `name` is the archive's."""
    packages = " ".join(["fsspec", *([_PACKAGES[protocol]] if protocol in _PACKAGES else [])])
    try:
        import fsspec

        fsspec.get_filesystem_class(protocol)
    except ImportError as error:
        raise StorageError(f"{name} needs fsspec and its driver ({error}): pip install {packages}") from None
    except ValueError:
        raise ValueError(f"{name}: fsspec doesn't know the protocol {protocol!r}") from None


@contextmanager
def _temporary_file() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="replidict-") as folder:
        yield Path(folder, "download")


class RemoteFolder(ArchivePlace):
    """A folder of one of fsspec's file systems."""

    def __init__(self, system: _FileSystem, folder: str = "") -> None:
        """`folder` is empty for the URL itself, and otherwise begins with a slash."""
        self._system = system
        self._folder = folder

    @override
    def __str__(self) -> str:
        return self._system.shown + self._folder

    @override
    def real_folder(self) -> str | None:
        return None if self._system.protocol in OBJECT_STORES else str(self)

    def _list(self) -> list[tuple[str, int | None]]:
        """Return the names in this folder, with sizes, or None for folders. fsspec's `find` would ignore errors."""
        with self._system.opened() as (files, root):
            try:
                listed = files.ls(root + self._folder, detail=True)
            except FileNotFoundError:
                if not self._folder and self._system.protocol in OBJECT_STORES:
                    with suppress(PermissionError):  # the credentials may be limited to the archive
                        files.ls(root.partition("/")[0])  # a bucket that is missing is not an empty archive
                return []
        paths = {entry["name"].rstrip("/"): None if entry["type"] == "directory" else entry["size"] for entry in listed}
        paths.pop(root + self._folder, None)  # some tools store an object for each folder
        return [(path.rpartition("/")[2], size) for path, size in paths.items()]

    @override
    def folders(self) -> list[str]:
        return [name for name, size in self._list() if size is None]

    @override
    def sizes(self) -> dict[str, int]:
        """Return the size of each file in this folder and its subfolders, by relative path."""
        sizes: dict[str, int] = {}
        for name, size in self._list():
            if size is None:
                sizes |= {f"{name}/{inner}": inner_size for inner, inner_size in self.sub(name).sizes().items()}
            else:
                sizes[name] = size
        return sizes

    @override
    def read(self, name: str) -> bytes:
        with self._system.opened() as (files, root):
            return bytes(files.cat_file(f"{root}{self._folder}/{name}"))

    @override
    @contextmanager
    def local(self, name: str, temporary: AbstractContextManager[Path] | None = None) -> Iterator[Path]:
        with temporary or _temporary_file() as copy:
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
        """Upload these bytes, or this file. Except in an object store, it has a temporary name until it is whole."""
        upload_name = name
        try:
            with self._system.opened() as (files, root):
                target = f"{root}{self._folder}/{name}"
                if self._system.protocol not in OBJECT_STORES:  # readers must not see an incomplete file
                    if self.may_create:
                        files.makedirs(target.rpartition("/")[0], exist_ok=True)
                    upload_name = f"{name}.{secrets.token_hex(4)}{UNFINISHED}"
                upload_path = f"{root}{self._folder}/{upload_name}"
                if isinstance(content, bytes):
                    files.pipe_file(upload_path, content)
                elif OBJECT_STORES.get(self._system.protocol) in ("s3fs", "gcsfs"):
                    files.put_file(str(content), upload_path, chunksize=CHUNK_BYTES)
                else:
                    files.put_file(str(content), upload_path)
                if upload_name != name:
                    files.mv(upload_path, target)
        except OSError:
            if upload_name != name:
                # This connects again. If the storage can't be reached, the uploader prunes the file later.
                with suppress(OSError):
                    self.remove(upload_name)
                self._system.disconnect()  # so that the retry connects again, and reads the credentials again
            raise

    @override
    def remove(self, name: str) -> None:
        with self._system.opened() as (files, root), suppress(FileNotFoundError):
            files.rm_file(f"{root}{self._folder}/{name}")

    @override
    def sub(self, name: str) -> RemoteFolder:
        return RemoteFolder(self._system, f"{self._folder}/{name}")
