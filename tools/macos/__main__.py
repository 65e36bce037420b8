"""Runs a command on an emulated macOS: `python -m tools.macos make test`.

Every Python process of the command loads `sitecustomize.py` from this folder, which says what is emulated.
"""

import os
import resource
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

DESCRIPTORS = 256
"""How many files a process that was started from the Terminal may have open."""

TEMPORARY_BYTES = 56
"""The length of the temporary folder's real path, which begins with /private/var/folders."""


def main(command: list[str]) -> int:
    """Run the command, and return its exit status."""
    if not command:
        sys.exit(__doc__)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTORS, most))
    folders = [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]
    with TemporaryDirectory(prefix="macos-".ljust(TEMPORARY_BYTES - len("/tmp/12345678"), "x"), dir="/tmp") as folder:
        os.chmod(folder, 0o711)  # some tests run programs as other users
        settings = {"PYTHONPATH": os.pathsep.join(filter(None, folders)), "TMPDIR": folder}
        return subprocess.call(command, env=os.environ | settings)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
