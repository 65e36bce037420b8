"""The shared secret: what `secret=` accepts, the key that is derived from it, and the files with secrets and tokens."""

import hashlib
import io
import json
import os
from collections.abc import Sequence
from pathlib import Path

from replidict.errors import about_arguments
from replidict.runtime.files import surely_exists

type Secret = str | bytes | Sequence[str | bytes]
"""A secret, or a list of the current one and others that a node also accepts."""

SECRET_MIN_BYTES = 8

_MISREAD_MARKS = ("ï»¿", "ÿþ", "þÿ")
"""What `read_text()` makes of a byte order mark, with the default encoding of Windows in Western countries."""


def typed_secret(saved: bytes) -> bytes:
    """Return a secret as plain UTF-8 without a byte order mark, or unchanged if that would make it too short."""
    typed = as_typed(saved)
    return typed if len(typed) >= SECRET_MIN_BYTES else saved


def stretch_secret(secret: bytes, cluster_id: str) -> bytes:
    """Derive a cluster's key from its secret, with scrypt."""
    salt = hashlib.sha256(b"replidict secret 1\0" + cluster_id.encode()).digest()
    return hashlib.scrypt(secret, salt=salt, n=2**14, r=8, p=1, dklen=32)


def secrets_of(secret: Secret | None) -> list[bytes]:
    """Return the secrets in the argument `secret=`, the current one first. Raises `ValueError` if it is invalid."""
    if secret is None:
        return []
    secrets = secret if isinstance(secret, list | tuple) else [secret]
    encoded = [each.encode() if isinstance(each, str) else each for each in secrets]
    valid = [each for each in encoded if isinstance(each, bytes) and len(each) >= SECRET_MIN_BYTES]
    if not encoded or len(valid) < len(encoded):
        message = (
            f"secret= must be a str or bytes of at least {SECRET_MIN_BYTES} bytes, or a list of such secrets: make one "
            "with secrets.token_hex(32)"
        )
        raise about_arguments(ValueError(message), "secret")
    if any(each.decode(json.detect_encoding(each), "replace").startswith(_MISREAD_MARKS) for each in valid):
        message = (
            "secret= begins with a wrongly decoded byte order mark: if its file begins with stray characters, use the "
            "original from which it was copied. A program must read that file with read_bytes()"
        )
        raise about_arguments(ValueError(message), "secret")
    return list(dict.fromkeys(valid))


# -- files with secrets and tokens -------------------------------------------------------------------------------------
#
# Notepad may begin a file with a byte order mark, and Windows PowerShell redirects output as UTF-16.


def read_secret(file: Path) -> bytes:
    """Return the secret in a file without surrounding whitespace, or `b""` if the file is blank. Raises `OSError`.

    A byte order mark and the encoding are kept, until `as_typed` removes them.
    """
    data = file.read_bytes()
    if not as_typed(data):
        return b""
    try:
        return io.TextIOWrapper(io.BytesIO(data), encoding="utf-8").read().strip().encode()
    except UnicodeDecodeError:
        return data.strip()


def why_not_read(file: str | Path, error: OSError) -> str:
    """Explain why a file with credentials can't be read. Only a file that exists is named, because the credentials
    themselves may have been given in its place."""
    if surely_exists(file):
        return f"can't read {file}: {error.strerror}"
    path = Path(os.path.abspath(file))
    folder = next(filter(surely_exists, path.parents), path.anchor)
    return f"can't read a file in {folder}: {error.strerror}. Give the path of a file, not its content"


def token_text(saved: str | bytes) -> str:
    """Return the token in the content of a file. The caller must check its form."""
    data = saved.encode(errors="replace") if isinstance(saved, str) else saved
    return as_typed(data).decode(errors="replace").strip()


def as_typed(saved: bytes) -> bytes:
    """Convert text that has a byte order mark, or is in UTF-16, to plain UTF-8 without surrounding whitespace.
    Anything else, such as random bytes, is returned unchanged. All releases must agree on the result."""
    encoding = json.detect_encoding(saved)  # works for any text: it looks at byte order marks and null bytes
    if encoding == "utf-8":
        return saved
    padding = b"\n" * (len(saved) % 2)  # `strip` cuts the last newline of big-endian UTF-16 in half
    try:
        lines = (saved + padding).decode(encoding).strip().splitlines()
    except UnicodeError:
        return saved
    return "\n".join(lines).encode() if all(map(str.isprintable, lines)) else saved
