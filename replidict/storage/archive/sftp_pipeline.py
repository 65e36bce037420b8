"""Uploads, downloads and listings over SFTP that keep several requests open, and check every answer.

paramiko's own can't be trusted with a backup. Its `put` ignores the answers to its last hundred writes, its `close`
ignores errors, and its `read` can take a lost connection for the end of the file. Its `listdir_iter` needs the answers
in order, and leaks memory. Its `get` opens any number of requests, or else loses track of them. So this module sends
these requests itself, on paramiko's channel. See draft-ietf-secsh-filexfer-02 for their format.
"""

import errno
import itertools
import stat
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from math import inf
from typing import BinaryIO, NamedTuple

import paramiko
from paramiko import sftp

from replidict.runtime.threads import clock

CHUNK_BYTES = 32 * 1024
"""How much one request reads or writes. Every server must accept that much."""

STORED_WITHIN = 2.0
"""How long a server may pause while it stores a file after its close, in seconds."""

PAUSE = 0.2
"""How long to wait before looking at such a file again, in seconds."""

_FIRST_ID = 2**30  # far from the ids of paramiko's requests, which count from 1
_NO_ATTRIBUTES = 0

_request_numbers = itertools.count()  # shared, because the late answers to a listing can reach the next pipeline

_ERRNOS = {sftp.SFTP_NO_SUCH_FILE: errno.ENOENT, sftp.SFTP_PERMISSION_DENIED: errno.EACCES}


class Attributes(NamedTuple):
    """What the server says about a file or folder."""

    size: int
    is_folder: bool | None
    """None if the server doesn't say."""


class _Request(NamedTuple):
    kind: int
    body: bytes


class _Answer(NamedTuple):
    kind: int
    body: bytes

    def has_status(self, code: int) -> bool:
        return self.kind == sftp.CMD_STATUS and self.body[:4] == code.to_bytes(4)

    def expect(self, kind: int) -> paramiko.Message:
        """Return the fields of this answer. Raises `OSError` if the server has refused the request."""
        fields = paramiko.Message(self.body)
        if self.kind == sftp.CMD_STATUS and not self.has_status(sftp.SFTP_OK):
            code = fields.get_int()
            text = fields.get_string().decode(errors="replace")
            raise OSError(_ERRNOS[code], text) if code in _ERRNOS else OSError(text)
        if self.kind != kind:
            raise OSError(f"the SFTP server has answered with a packet of the type {self.kind}, instead of {kind}")
        return fields

    def data(self) -> bytes:
        """Return what a read has got, which is nothing at the end of the file."""
        return b"" if self.has_status(sftp.SFTP_EOF) else bytes(self.expect(sftp.CMD_DATA).get_string())


class Pipeline:
    """One upload, download or listing, during which nothing else may use the channel. Methods raise `OSError`."""

    def __init__(self, channel: paramiko.Channel, limit: int) -> None:
        """At most `limit` requests are open at a time."""
        self._channel = channel
        self._limit = limit
        self._open_ids: set[int] = set()
        self._answers: dict[int, _Answer] = {}  # by id, because they may come in any order
        self.has_overlapped = False
        """Whether several requests have been open at once."""

    @property
    def open_requests(self) -> int:
        """How many requests await their answers. If a transfer leaves any, the channel must not be used again."""
        return len(self._open_ids)

    def upload(self, source: BinaryIO, path: str) -> None:
        """Create a file. Returns only if the server has confirmed every write and the close, and the file doesn't
        seem cut short. ProFTPD and asyncssh confirm a write of which only a part has fitted on their disk."""
        flags = sftp.SFTP_FLAG_WRITE | sftp.SFTP_FLAG_CREATE | sftp.SFTP_FLAG_TRUNC
        handle = _handle_in(self._ask(_open(path, flags)))
        for answer in self._ask_all(_writes(handle, source)):
            answer.expect(sftp.CMD_STATUS)
        close_answer, stat_answer = self._ask_all([_request(sftp.CMD_CLOSE, handle), _request(sftp.CMD_STAT, path)])
        close_answer.expect(sftp.CMD_STATUS)  # some servers only store the file now
        size = source.tell()
        reported_size = _size_in(stat_answer)
        if reported_size < size:
            self._wait_until_stored(path, size, reported_size)

    def _wait_until_stored(self, path: str, size: int, reported_size: int) -> None:
        """Raise `OSError` if a file seems cut short, and has stopped growing."""
        # A server that stores files in the background may show an empty one meanwhile. A snapshot may take long.
        deadline = clock() + (STORED_WITHIN if reported_size else self._channel.gettimeout())
        while self._seems_cut_short(path, size, reported_size):
            if clock() >= deadline:
                raise OSError(
                    "the SFTP server has stored only a part of a file. Its disk may be full, or a quota used up"
                )
            time.sleep(PAUSE)
            new_size = _size_in(self._ask(_request(sftp.CMD_STAT, path)))
            if new_size > reported_size:
                reported_size = new_size
                deadline = max(deadline, clock() + STORED_WITHIN)

    def _seems_cut_short(self, path: str, size: int, reported_size: int) -> bool:
        """Whether a file lacks its end. Some servers report outdated sizes, so reading the last byte decides.

        | Reading the last byte | The reported size          | Cut short                                       |
        |-----------------------|----------------------------|-------------------------------------------------|
        | gives it              | any                        | no                                              |
        | gives the file's end  | any                        | yes                                             |
        | is refused            | ends inside the last write | yes, because only a partial write explains that |
        | is refused            | any other, or none         | no, because the account may only write          |
        """
        open_answer = self._ask(_open(path, sftp.SFTP_FLAG_READ))
        if open_answer.kind == sftp.CMD_HANDLE:
            handle = _handle_in(open_answer)
            read_answer = self._ask(_read(handle, size - 1, size))
            self._ask(_request(sftp.CMD_CLOSE, handle))
            with suppress(OSError):
                return not read_answer.data()
        last_write_offset = (size - 1) // CHUNK_BYTES * CHUNK_BYTES
        return last_write_offset < reported_size < size

    def download(self, path: str, target: BinaryIO) -> None:
        """Copy a file into the empty `target`."""
        stat_answer, open_answer = self._ask_all([_request(sftp.CMD_STAT, path), _open(path, sftp.SFTP_FLAG_READ)])
        handle = _handle_in(open_answer)
        # The size may be outdated, so it only says how far to read ahead.
        size = _size_in(stat_answer)
        offsets = range(0, size, CHUNK_BYTES)
        answers = self._ask_all(_read(handle, offset, size) for offset in offsets)
        for offset, answer in zip(offsets, answers, strict=True):
            self._read_until(offset, handle, target)  # the last answer may have had fewer bytes than were asked for
            if target.tell() == offset:  # else the file has ended
                target.write(answer.data())
        self._read_until(inf, handle, target)
        self._ask(_request(sftp.CMD_CLOSE, handle))

    def _read_until(self, end: float, handle: bytes, target: BinaryIO) -> None:
        """Continue a download with one request at a time, up to the offset `end` or the end of the file."""
        while target.tell() < end and (data := self._ask(_read(handle, target.tell(), end)).data()):
            target.write(data)

    def list_folder(self, path: str) -> dict[str, Attributes]:
        """Return what is in a folder, by name."""
        handle = _handle_in(self._ask(_request(sftp.CMD_OPENDIR, path)))
        found: dict[str, Attributes] = {}
        for answer in self._ask_all(itertools.repeat(_request(sftp.CMD_READDIR, handle))):
            if answer.has_status(sftp.SFTP_EOF):
                break
            found.update(_parse_names(answer.expect(sftp.CMD_NAME)))

        # The requests that are still open read past the end. A server may refuse or drop those, so only the close is
        # waited for. The protocol forbids carrying them out in another order, but keep any names that have arrived.
        self._ask(_request(sftp.CMD_CLOSE, handle))
        for answer in self._answers.values():
            if answer.kind == sftp.CMD_NAME:
                found.update(_parse_names(answer.expect(sftp.CMD_NAME)))
        self._open_ids.clear()

        # OpenSSH leaves out the names that it can't examine. Some accounts may examine nothing, which proves nothing.
        if not found and self._is_stat_denied(f"{path}/.") and not self._is_stat_denied(path):
            raise OSError(errno.EACCES, "the folder may not be searched: correct its permissions", path)
        return found

    def _is_stat_denied(self, path: str) -> bool:
        return self._ask(_request(sftp.CMD_STAT, path)).has_status(sftp.SFTP_PERMISSION_DENIED)

    def _ask(self, request: _Request) -> _Answer:
        [answer] = self._ask_all([request])
        return answer

    def _ask_all(self, requests: Iterable[_Request]) -> Iterator[_Answer]:
        """Send requests without waiting for each answer, and yield the answers in the order of the requests."""
        waiting: deque[int] = deque()
        try:
            for request in requests:
                waiting.append(self._send(request))
                if len(waiting) == self._limit:
                    yield self._answer_to(waiting.popleft())
            while waiting:
                yield self._answer_to(waiting.popleft())
        except EOFError:
            raise ConnectionError("the connection to the SFTP server was lost") from None
        except TimeoutError:
            seconds = self._channel.gettimeout()
            raise TimeoutError(f"a request to the SFTP server has timed out after {seconds:g} s") from None

    def _send(self, request: _Request) -> int:
        """Send a request, and return its id."""
        request_id = _FIRST_ID + next(_request_numbers) % _FIRST_ID
        packet = bytes([request.kind]) + request_id.to_bytes(4) + request.body
        if self.open_requests:
            self.has_overlapped = True
        self._open_ids.add(request_id)
        self._channel.sendall(len(packet).to_bytes(4) + packet)
        return request_id

    def _answer_to(self, request_id: int) -> _Answer:
        """Receive packets until this request is answered. Each has a length, a type, a request id and a body."""
        while request_id not in self._answers:
            length = int.from_bytes(self._receive(4))
            packet = self._receive(length)
            answered_id = int.from_bytes(packet[1:5])
            if answered_id in self._open_ids:
                self._answers[answered_id] = _Answer(packet[0], packet[5:])
        self._open_ids.remove(request_id)
        return self._answers.pop(request_id)

    def _receive(self, count: int) -> bytes:
        """Read exactly `count` bytes from the server. Raises `EOFError` if the connection ends first."""
        received = b""
        while len(received) < count:
            more = self._channel.recv(count - len(received))
            if not more:
                raise EOFError
            received += more
        return received


def _request(kind: int, subject: str | bytes, rest: bytes = b"") -> _Request:
    """Return a request about a path or a handle."""
    return _Request(kind, _string(subject) + rest)


def _string(value: str | bytes) -> bytes:
    data = value.encode() if isinstance(value, str) else value
    return len(data).to_bytes(4) + data


def _open(path: str, flags: int) -> _Request:
    return _request(sftp.CMD_OPEN, path, flags.to_bytes(4) + _NO_ATTRIBUTES.to_bytes(4))


def _read(handle: bytes, offset: int, end: float) -> _Request:
    count = int(min(end - offset, CHUNK_BYTES))
    return _request(sftp.CMD_READ, handle, offset.to_bytes(8) + count.to_bytes(4))


def _writes(handle: bytes, source: BinaryIO) -> Iterator[_Request]:
    offset = 0
    while chunk := source.read(CHUNK_BYTES):
        yield _request(sftp.CMD_WRITE, handle, offset.to_bytes(8) + _string(chunk))
        offset += len(chunk)


def _handle_in(answer: _Answer) -> bytes:
    return bytes(answer.expect(sftp.CMD_HANDLE).get_string())


def _size_in(answer: _Answer) -> int:
    """Return the size in the answer to a `stat`, or 0 if it has none."""
    if answer.kind != sftp.CMD_ATTRS:
        return 0
    return _parse_attributes(answer.expect(sftp.CMD_ATTRS)).size


def _parse_names(fields: paramiko.Message) -> Iterator[tuple[str, Attributes]]:
    """Yield the name and the attributes of each file or folder in the server's answer to `READDIR`."""
    for _ in range(fields.get_int()):
        encoded_name = fields.get_string()
        fields.get_string()  # the line that `ls -l` would print
        attributes = _parse_attributes(fields)
        try:
            name = encoded_name.decode()
        except UnicodeDecodeError:  # so the file is not one of the archive's
            continue
        if name in (".", ".."):
            continue
        if attributes.is_folder is None:
            raise OSError(f"the SFTP server doesn't say whether {name!r} is a file or a folder: use another server")
        yield name, attributes


def _parse_attributes(fields: paramiko.Message) -> Attributes:
    """Read a file's attributes from an SFTP packet. Their flags say which of the optional fields follow."""
    flags = fields.get_int()
    size = fields.get_int64() if flags & paramiko.SFTPAttributes.FLAG_SIZE else 0
    if flags & paramiko.SFTPAttributes.FLAG_UIDGID:
        fields.get_bytes(8)  # skip the user and the group
    mode = fields.get_int() if flags & paramiko.SFTPAttributes.FLAG_PERMISSIONS else None
    if flags & paramiko.SFTPAttributes.FLAG_AMTIME:
        fields.get_bytes(8)  # skip the times of access and modification
    if flags & paramiko.SFTPAttributes.FLAG_EXTENDED:
        for _ in range(2 * fields.get_int()):  # names and values
            fields.get_string()
    return Attributes(size, None if mode is None else stat.S_ISDIR(mode))
