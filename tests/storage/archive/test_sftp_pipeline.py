"""Uploads, downloads and listings over SFTP are complete or fail, whatever the server does with their requests."""

import gc
import os
import weakref
from contextlib import nullcontext
from itertools import count

import paramiko
import pytest
from paramiko.sftp import CMD_CLOSE, CMD_MKDIR, CMD_NAMES, CMD_OPEN, CMD_OPENDIR, CMD_READ, CMD_READDIR, CMD_WRITE

from replidict.storage.archive import sftp, sftp_pipeline
from replidict.storage.archive.sftp_pipeline import CHUNK_BYTES, Pipeline
from replidict.storage.archive.urls import place_at
from tests.support.archives import StandardFiles, files_in, sftp_server

pytestmark = pytest.mark.slow

CONTENT = os.urandom(5 * CHUNK_BYTES + 100)


@pytest.fixture(autouse=True)
def surroundings(tmp_path, monkeypatch):
    """A small file already needs more requests than may be open, and no server is known to drop any."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("USERPROFILE", str(tmp_path))
    monkeypatch.setattr(sftp, "OPEN_REQUESTS", 4)
    monkeypatch.setattr(sftp, "_one_at_a_time_until", {})


@pytest.fixture
def stored(tmp_path):
    """The archive has the file `a`, and enough others for a listing of several requests. Returns their sizes."""
    (tmp_path / "dict").mkdir()
    (tmp_path / "dict" / "a").write_bytes(CONTENT)
    for number in range(40):
        (tmp_path / "dict" / str(number)).touch()
    return {"a": len(CONTENT)} | {str(number): 0 for number in range(40)}


class Refusal:
    """Makes a server answer one request with "Failure", instead of carrying it out."""

    def __init__(self):
        self.requests_left = 0
        self.kind = None
        refusal = self

        class Server(paramiko.SFTPServer):
            def _process(self, kind, number, message):
                refusal.requests_left -= 1
                if refusal.requests_left == 0:
                    refusal.kind = kind
                    self._send_status(number, paramiko.SFTP_FAILURE)
                else:
                    super()._process(kind, number, message)

        self.server = Server

    def of_each_request(self):
        """Refuse the first request of the loop's body, then its second, and so on, until it makes no more."""
        for position in count(1):
            self.kind = None
            self.requests_left = position
            yield position
            if self.kind is None:
                return


def downloaded(place, name):
    with place.local(name) as path:
        return path.read_bytes()


@pytest.mark.parametrize("kind", ["log", "snapshot"])
def test_any_request_of_an_upload_may_be_refused(tmp_path, kind):
    """Either the file is whole, or the upload fails, leaves nothing, and says that the disk may be full."""
    (tmp_path / "snapshot").write_bytes(CONTENT)
    content = CONTENT if kind == "log" else tmp_path / "snapshot"
    refusal = Refusal()
    (tmp_path / "dict").mkdir()
    failures = []
    with sftp_server(tmp_path, server=refusal.server) as (url, _):
        place = place_at(url)
        for position in refusal.of_each_request():
            folder = tmp_path / "dict" / str(position)
            try:
                place.sub(folder.name).write("a", content)
            except OSError as error:
                assert files_in(folder) == []
                failures.append((refusal.kind, str(error)))
            else:
                assert (folder / "a").read_bytes() == CONTENT, CMD_NAMES[refusal.kind]
    explained = [refused for refused, text in failures if "disk may be full" in text]
    assert explained.count(CMD_WRITE) == 6
    assert {CMD_MKDIR, CMD_OPEN, CMD_CLOSE} <= set(explained)


@pytest.mark.parametrize("kind", ["log", "snapshot", "listing"])
def test_any_request_of_a_download_may_be_refused(tmp_path, stored, kind):
    """The result is never incomplete."""
    refusal = Refusal()
    failed_at = set()
    with sftp_server(tmp_path, server=refusal.server) as (url, _):
        place = place_at(url)
        for _ in refusal.of_each_request():
            try:
                if kind == "listing":
                    assert place.sizes() == stored
                else:
                    assert (place.read("a") if kind == "log" else downloaded(place, "a")) == CONTENT
            except OSError:
                failed_at.add(refusal.kind)
    assert (CMD_READDIR if kind == "listing" else CMD_READ) in failed_at


def test_a_lost_connection_is_not_the_end_of_the_file(tmp_path, stored, monkeypatch):
    """A file that came back empty would count as damaged, and be deleted."""
    send = paramiko.Channel.send

    def send_unless_read(channel, data):
        if data[4] == CMD_READ:
            raise EOFError  # as paramiko does if the socket is broken
        return send(channel, data)

    monkeypatch.setattr(paramiko.Channel, "send", send_unless_read)
    with sftp_server(tmp_path) as (url, _), pytest.raises(OSError, match=r"connection .* was lost"):
        place_at(url).read("a")


def test_answers_may_come_in_any_order(tmp_path, stored):
    """This server answers the first write, read and listing of a folder after the second."""

    class Swapping(paramiko.SFTPServer):
        kinds_to_swap = frozenset({CMD_WRITE, CMD_READ, CMD_READDIR})
        held = None

        def _process(self, kind, number, message):
            if kind in self.kinds_to_swap:
                self.kinds_to_swap -= {kind}
                self.held = (kind, number, message)
                return
            super()._process(kind, number, message)
            if self.held is not None:
                super()._process(*self.held)
                self.held = None

    with sftp_server(tmp_path, server=Swapping) as (url, _):
        place = place_at(url)
        assert place.sizes() == stored
        place.write("b", CONTENT)
        assert place.read("b") == CONTENT

        # In a small folder, the first request now finds the end, and the second has got the names.
        place.sub("small").write("c", b"c")
        assert place_at(url).sub("small").sizes() == {"c": 1}


@pytest.mark.parametrize("reported_size", [0, CHUNK_BYTES + 1, 9 * CHUNK_BYTES])
def test_the_size_that_the_server_reports_may_be_wrong(tmp_path, reported_size):
    """Some servers cache it."""

    class Outdated(StandardFiles):
        def stat(self, path):
            attributes = super().stat(path)
            if isinstance(attributes, paramiko.SFTPAttributes):
                attributes.st_size = reported_size
            return attributes

    with sftp_server(tmp_path, files=Outdated) as (url, _):
        place = place_at(url)
        place.write("a", CONTENT)
        assert downloaded(place, "a") == CONTENT


def gateway(root, *, stored_size, reported_size, refusal=None, whole_after=None):
    """Return a server that confirms every write, but keeps only `stored_size` bytes, and reports `reported_size`.

    It answers `refusal` to opening a file for reading. After `whole_after` such attempts, it stores the whole file.
    """
    attempts = count()

    class Gateway(StandardFiles):
        def stat(self, path):
            attributes = super().stat(path)
            if (root / path.lstrip("/")).is_file():
                attributes.st_size = reported_size
            return attributes

        def open(self, path, flags, attributes):
            if flags & os.O_WRONLY:
                handle = super().open(path, flags, attributes)
                handle.writefile.write(CONTENT[:stored_size])
                handle.write = lambda offset, data: paramiko.SFTP_OK
                return handle
            if next(attempts) == whole_after:
                (root / path.lstrip("/")).write_bytes(CONTENT)
            return refusal or super().open(path, flags, attributes)

    return Gateway


WHOLE = len(CONTENT)
CUT = WHOLE - 1
UPLOADS = {
    "cut short": (CUT, CUT, None, False),
    "cut short, with an outdated size": (CUT, CHUNK_BYTES, None, False),
    "cut short, and unreadable": (CUT, CUT, paramiko.SFTP_PERMISSION_DENIED, False),
    "an outdated size": (WHOLE, CUT, None, True),
    "no size": (WHOLE, None, None, True),
    "unreadable": (WHOLE, WHOLE, paramiko.SFTP_PERMISSION_DENIED, True),
    "unreadable, with the size of a new file": (WHOLE, 0, paramiko.SFTP_PERMISSION_DENIED, True),
    "unreadable, with the size before the last write": (WHOLE, 5 * CHUNK_BYTES, paramiko.SFTP_FAILURE, True),
    "not there until it is renamed": (WHOLE, None, paramiko.SFTP_NO_SUCH_FILE, True),
}
"""The stored and the reported size of a file, the answer to reading it, and whether the upload counts."""


@pytest.mark.parametrize(("stored_size", "reported_size", "refusal", "counts"), UPLOADS.values(), ids=UPLOADS)
def test_only_a_whole_file_gets_its_name(tmp_path, monkeypatch, stored_size, reported_size, refusal, counts):
    """The server has confirmed every write in each case."""
    monkeypatch.setattr(sftp_pipeline, "STORED_WITHIN", 0)
    files = gateway(tmp_path, stored_size=stored_size, reported_size=reported_size, refusal=refusal)
    outcome = nullcontext() if counts else pytest.raises(OSError, match="only a part of a file")
    with sftp_server(tmp_path, files=files) as (url, _), outcome:
        place_at(url).write("a", CONTENT)
    assert files_in(tmp_path / "dict") == (["a"] if counts else [])


@pytest.mark.parametrize(("size", "stored_within"), [(0, 0), (CUT, 60)], ids=["empty", "partial"])
def test_a_server_may_store_a_file_after_its_close(tmp_path, monkeypatch, size, stored_within):
    """An empty file is waited for until the timeout, because storing a snapshot may take long."""
    monkeypatch.setattr(sftp_pipeline, "STORED_WITHIN", stored_within)
    files = gateway(tmp_path, stored_size=size, reported_size=size, whole_after=2)
    with sftp_server(tmp_path, files=files) as (url, _):
        place_at(url).write("a", CONTENT)
    assert (tmp_path / "dict" / "a").read_bytes() == CONTENT


@pytest.mark.parametrize("size_at", [lambda look: look, lambda look: int(look > 1)], ids=["steadily", "from empty"])
def test_a_file_is_waited_for_while_it_grows(tmp_path, monkeypatch, size_at):
    """Each look at the file takes a second, so storing it takes far longer than a server may pause. A file that was
    empty at first keeps the whole timeout."""
    looks = []

    class Growing(gateway(tmp_path, stored_size=1, reported_size=1, whole_after=10)):
        def stat(self, path):
            attributes = super().stat(path)
            if (tmp_path / path.lstrip("/")).is_file():
                looks.append(path)
                attributes.st_size = size_at(len(looks))
            return attributes

    monkeypatch.setattr(sftp_pipeline, "PAUSE", 0)
    monkeypatch.setattr(sftp_pipeline, "clock", lambda: len(looks))
    with sftp_server(tmp_path, files=Growing) as (url, _):
        place_at(url).write("a", CONTENT)
    assert (tmp_path / "dict" / "a").read_bytes() == CONTENT


def test_a_file_may_be_opened_but_not_read(tmp_path, monkeypatch):
    """Its outdated size then proves nothing, so the upload counts."""
    monkeypatch.setattr(paramiko.SFTPHandle, "read", lambda *_: paramiko.SFTP_PERMISSION_DENIED)
    with sftp_server(tmp_path, files=gateway(tmp_path, stored_size=WHOLE, reported_size=0)) as (url, _):
        place_at(url).write("a", CONTENT)
    assert files_in(tmp_path / "dict") == ["a"]


def test_a_file_that_stays_empty_does_not_get_its_name(tmp_path):
    """The upload fails once the timeout is over."""
    files = gateway(tmp_path, stored_size=0, reported_size=0)
    with sftp_server(tmp_path, files=files) as (url, _), pytest.raises(OSError, match="only a part of a file"):
        place_at(url.replace("timeout=1m", "timeout=2")).write("a", CONTENT)
    assert files_in(tmp_path / "dict") == []


def test_checking_the_size_takes_no_round_trip(tmp_path, monkeypatch):
    """A small upload waits three times: for the open, the write, and the close together with the size."""
    sent = []
    round_trips = []
    send = Pipeline._send

    def recording(pipeline, request):
        sent.append(CMD_NAMES[request.kind])
        if not pipeline.open_requests:
            round_trips.append(CMD_NAMES[request.kind])
        return send(pipeline, request)

    monkeypatch.setattr(Pipeline, "_send", recording)
    with sftp_server(tmp_path) as (url, _):
        place_at(url).write("a", b"1")
    assert sent == ["open", "write", "close", "stat"]
    assert round_trips == ["open", "write", "close"]


def test_a_read_may_get_fewer_bytes_than_it_asks_for(tmp_path, stored, monkeypatch):
    """The rest is asked for again."""
    read = paramiko.SFTPHandle.read
    monkeypatch.setattr(paramiko.SFTPHandle, "read", lambda handle, offset, size: read(handle, offset, min(size, 9999)))
    with sftp_server(tmp_path) as (url, _):
        assert place_at(url).read("a") == CONTENT


def test_several_requests_are_open_but_no_more_than_the_limit(tmp_path, stored, monkeypatch):
    """So a transfer doesn't take a round trip for each request, and doesn't overwhelm the server."""
    open_requests = []
    answer_to = Pipeline._answer_to

    def recording(pipeline, request_id):
        open_requests.append(pipeline.open_requests)
        return answer_to(pipeline, request_id)

    monkeypatch.setattr(Pipeline, "_answer_to", recording)
    with sftp_server(tmp_path) as (url, _):
        place = place_at(url)
        for transfer in (place.sizes, lambda: place.read("a"), lambda: place.write("b", CONTENT)):
            open_requests.clear()
            transfer()
            assert max(open_requests) == sftp.OPEN_REQUESTS


@pytest.mark.parametrize("dropped_kind", [CMD_READ, CMD_WRITE])
def test_a_server_that_drops_a_request_gets_one_at_a_time(tmp_path, stored, dropped_kind, caplog):
    """A download is repeated at once. An upload fails with the reason, because the node repeats it. The change is
    logged once."""
    kinds_to_drop = {dropped_kind}

    class Dropping(paramiko.SFTPServer):
        def _process(self, kind, number, message):
            if kind in kinds_to_drop:
                kinds_to_drop.clear()
            else:
                super()._process(kind, number, message)

    with sftp_server(tmp_path, server=Dropping) as (url, _):
        place = place_at(url.replace("timeout=1m", "timeout=2"))
        if dropped_kind == CMD_WRITE:
            with pytest.raises(OSError, match="timed out after 2 s"):
                place.write("b", CONTENT)
        assert place.read("a") == CONTENT
        assert place._system._opened[0]._request_limit() == 1
        place.write("b", CONTENT)
    assert caplog.text.count("one request at a time") == 1


@pytest.mark.parametrize("is_answered_late", [False, True], ids=["dropped", "late"])
def test_a_listing_does_not_wait_for_requests_past_its_end(tmp_path, stored, is_answered_late):
    """A short script would end before the timeout. A late answer is not mistaken for that of a later request."""
    held = []

    class SilentAfterEnd(paramiko.SFTPServer):
        has_ended = False

        def _process(self, kind, number, message):
            if kind == CMD_OPENDIR:
                while is_answered_late and held:
                    self._send_status(held.pop(), paramiko.SFTP_EOF)
                self.has_ended = False
            if kind == CMD_READDIR and self.has_ended:
                held.append(number)
            else:
                super()._process(kind, number, message)

        def _send_status(self, number, code, desc=None):
            self.has_ended = code == paramiko.SFTP_EOF
            super()._send_status(number, code, desc)

    with sftp_server(tmp_path, server=SilentAfterEnd) as (url, sessions):
        place = place_at(url.replace("timeout=1m", "timeout=10"))
        assert place.sizes() == stored
        assert held
        assert place.sizes() == stored
        assert len(sessions) == 1


def test_a_listing_must_say_what_is_a_folder(tmp_path, stored):
    """Otherwise the archive would look empty."""

    class WithoutModes(StandardFiles):
        def list_folder(self, path):
            found = super().list_folder(path)
            for attributes in found:
                attributes.st_mode = None
            return found

    with sftp_server(tmp_path, files=WithoutModes) as (url, _), pytest.raises(OSError, match="file or a folder"):
        place_at(url).folders()


@pytest.mark.parametrize("refused", ["inside", "everywhere"])
def test_a_folder_that_cannot_be_searched_is_not_empty(tmp_path, refused):
    """OpenSSH leaves out each name that it can't examine. But an account that may examine nothing, and only list, can
    still begin an archive."""

    class Refusing(StandardFiles):
        def stat(self, path):
            if refused == "everywhere" or path.endswith("/."):
                return paramiko.SFTP_PERMISSION_DENIED
            return super().stat(path)

    (tmp_path / "dict").mkdir()
    outcome = pytest.raises(OSError, match="may not be searched") if refused == "inside" else nullcontext()
    with sftp_server(tmp_path, files=Refusing) as (url, _), outcome:
        assert place_at(url).sizes() == {}


def test_listings_leave_nothing_behind(tmp_path, stored):
    """A node lists its archive every minute for months. paramiko would keep a record of each request."""

    def records():
        gc.collect()
        return sum(isinstance(each, weakref.KeyedRef) for each in gc.get_objects())

    with sftp_server(tmp_path) as (url, _):
        place = place_at(url)
        place.sizes()
        before = records()
        for _ in range(30):
            place.sizes()
        assert records() - before < 30
