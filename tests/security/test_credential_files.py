"""Secrets and tokens as Notepad and PowerShell save them."""

import pytest

from replidict import ReplicatedDict, SecurityError
from replidict.contrib.settings import SecretFiles, TokenFile
from replidict.http.server import token_of
from replidict.security.modes import security_for
from replidict.security.secrets import as_typed, read_secret
from replidict.security.tokens import new_token, parse_token
from tests.support.clusters import free_addresses
from tests.support.command import stdout_of
from tests.support.wire import SECRET

ADDRESS = "127.0.0.1:7000"

every_encoding = pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])


def save(file, text, encoding="utf-16-le"):
    file.write_bytes(f"\ufeff{text}\r\n".encode(encoding))
    return file


@every_encoding
def test_a_secret_is_what_was_typed(tmp_path, encoding):
    """A secret or HTTP token that was saved with a byte order mark and a Windows line ending is read as it was typed,
    even if the program reads the file itself. A file with no text is refused."""
    file = save(tmp_path / "secret", SECRET, encoding)
    for given in (SecretFiles((str(file),)).read(), file.read_bytes(), file.read_bytes().strip()):
        assert security_for(ADDRESS, None, given, False).secret == SECRET.encode()
    with pytest.raises(ValueError, match="read that file with read_bytes"):
        security_for(ADDRESS, None, file.read_text("cp1252").strip(), False)
    assert token_of(save(file, "token-for-http", encoding)) == "token-for-http"
    with pytest.raises(SecurityError, match="is empty"):
        SecretFiles((str(save(file, "", encoding)),)).read()


@pytest.mark.parametrize("copied_as", ["utf-8", "utf-8-sig", "utf-16"])
@every_encoding
def test_a_secret_file_with_a_misread_mark_is_refused(tmp_path, encoding, copied_as):
    """The file was copied with `read_text()` on Windows. Releases before 2.0 removed the mark, so a member that kept it
    would be locked out."""
    file = save(tmp_path / "secret", SECRET, encoding)
    file.write_text(file.read_text("cp1252"), copied_as)
    for given in (read_secret(file), file.read_bytes(), [SECRET, file.read_bytes()]):
        with pytest.raises(ValueError, match="wrongly decoded byte order mark"):
            security_for(ADDRESS, None, given, False)


@every_encoding
def test_a_token_is_what_was_typed(tmp_path, encoding):
    """An access token that was saved with a byte order mark and a Windows line ending is read as it was typed, also
    with `token=Path(...).read_text`, which the guide recommends."""
    token = new_token()
    file = save(tmp_path / "token", token, encoding)
    for given in (TokenFile(str(file)), file.read_text):
        assert security_for(ADDRESS, None, None, False, token=given).token == parse_token(token)


@pytest.mark.parametrize("secret", [b" spaces count ", "pässwörter".encode(), bytes(range(32)), b"\xff\xfe" * 8])
def test_other_secrets_are_unchanged(secret):
    """`as_typed` leaves other secrets unchanged, including spaces at the ends, and random bytes that begin like
    UTF-16."""
    assert as_typed(secret) == secret


@pytest.mark.parametrize(
    ("given", "secret"),
    [
        ("0123456789abcdef", b"0123456789abcdef"),
        ("0123456789abcdef\n", b"0123456789abcdef\n"),
        ("\ufeff0123456789abcdef", b"0123456789abcdef"),
        ("\ufeffshort", b"\xef\xbb\xbfshort"),
        ("pässwörter", "pässwörter".encode()),
        ("two\r\nlines".encode("utf-16"), b"two\nlines"),
        ("no mark at all".encode("utf-16-le"), b"no mark at all"),
        (b"\x00" * 32, b"\x00" * 32),
        (b"\x41\x00" + b"\x4e" * 8, "A乎乎乎乎".encode()),  # random bytes that happen to be printable UTF-16
    ],
)
def test_a_secret_has_the_same_bytes_as_in_earlier_releases(given, secret):
    """Otherwise an upgraded member would be locked out."""
    assert security_for(ADDRESS, None, given, False).secret == secret


@pytest.mark.slow
def test_differently_saved_files_fit_together(tmp_path):
    """A node, the command and a client can use the same secret from files with different encodings. The client's secret
    is not reported as an old one."""
    (address,) = free_addresses(1)
    secret = read_secret(save(tmp_path / "notepad", SECRET, "utf-8"))
    with ReplicatedDict(tmp_path / "n", address=address, secret=secret) as d:
        stdout_of(d, "set", "k", "v", "--secret-file", save(tmp_path / "powershell", SECRET))
        assert stdout_of(d, "keys", "--token-file", save(tmp_path / "token", d.create_token("t", read=[""]))) == "k\n"
        with ReplicatedDict.connect(address, secret=SECRET) as program:
            assert program["k"] == "v" and not program.status().old_secret
