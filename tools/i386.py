"""Runs Debian's Python for 32-bit x86 on a 64-bit machine: `python -m tools.i386 PROGRAM`.

The first call unpacks it from Debian unstable into `.venv/i386`, and compiles msgspec, which has no wheel for it. That
needs Debian and `gcc`, but not root, and changes nothing else. Packages that are pure Python come from `.venv`, and
other compiled ones, such as cryptography, are missing.
"""

import importlib.metadata
import os
import platform
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

VERSION = "3.15"  # no stable release of Debian has it
ROOT = Path(__file__).parents[1]
FOLDER = ROOT / ".venv" / "i386"
PYTHON = FOLDER / "usr" / "bin" / f"python{VERSION}-i386"
"""A script that runs the interpreter. It exists only if the installation is complete."""

KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
PACKAGES = [f"python{VERSION}", f"libpython{VERSION}-dev", "libc6-dev"]
LIBRARIES = FOLDER / "usr" / "lib" / "i386-linux-gnu"
SITE = FOLDER / "site"


def install() -> None:
    """Install Python and msgspec."""
    for program in ("apt-get", "gcc"):
        if shutil.which(program) is None:
            sys.exit(f"{program} is not installed, and Python for i386 needs it")
    shutil.rmtree(FOLDER, ignore_errors=True)
    with TemporaryDirectory() as downloads:
        unpack_packages(Path(downloads))
        build_msgspec(Path(downloads))
    (SITE / "sitecustomize.py").write_text(f"import sys\nsys.path += {[str(ROOT), sysconfig.get_path('purelib')]}\n")
    loader = [LIBRARIES / "ld-linux.so.2", "--library-path", LIBRARIES, "--argv0", PYTHON]
    command = shlex.join(map(str, [*loader, PYTHON.with_name(f"python{VERSION}")]))
    search_path = f"{shlex.quote(str(SITE))}${{PYTHONPATH:+:$PYTHONPATH}}"
    PYTHON.write_text(f'#!/bin/sh\nPYTHONPATH={search_path} exec {command} "$@"\n')
    PYTHON.chmod(0o755)


def unpack_packages(downloads: Path) -> None:
    """Unpack Debian's packages into `FOLDER`. APT gets its own source and lists, with nothing installed yet."""
    for name in ("lists", "archives"):
        (downloads / name / "partial").mkdir(parents=True)
    (downloads / "status").touch()
    (downloads / "sources.list").write_text(f"deb [signed-by={KEYRING}] {debian_mirror()} unstable main\n")
    settings = {
        "Acquire::Languages": "none",
        "APT::Architecture": "i386",
        "APT::Architectures": "i386",
        "APT::Sandbox::User": "root",  # APT's own user can't reach the temporary folder
        "Dir::Etc::sourcelist": downloads / "sources.list",
        "Dir::Etc::sourceparts": os.devnull,
        "Dir::State": downloads,
        "Dir::State::status": downloads / "status",
        "Dir::Cache": downloads,
    }
    apt = ["apt-get", "-qq", *(f"-o{name}={value}" for name, value in settings.items())]
    run(*apt, "update")
    run(*apt, "install", "--download-only", "--no-install-recommends", *PACKAGES)
    for package in downloads.glob("archives/*.deb"):
        run("dpkg-deb", "--extract", package, FOLDER)


def debian_mirror() -> str:
    """Return the URL from which this system gets Debian's packages."""
    system = platform.freedesktop_os_release()
    query = ["apt-get", "indextargets", "--no-release-info", "--format=$(REPO_URI)",
             f"Release: {system.get('VERSION_CODENAME')}", "Component: main"]  # fmt: skip
    mirrors = subprocess.check_output(query, text=True).split()
    if system["ID"] != "debian" or not mirrors:
        sys.exit("APT has no source for this release of Debian, and Python for i386 needs one")
    return mirrors[0]


def build_msgspec(downloads: Path) -> None:
    """Put the version of msgspec that `.venv` has into `SITE`."""
    version = importlib.metadata.version("msgspec")
    run(sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-deps",
        "--no-binary=msgspec", f"--dest={downloads}", f"msgspec=={version}")  # fmt: skip
    with tarfile.open(downloads / f"msgspec-{version}.tar.gz") as source:
        source.extractall(downloads)
    package = SITE / "msgspec"
    shutil.copytree(downloads / f"msgspec-{version}" / "src" / "msgspec", package)
    include = FOLDER / "usr" / "include"
    headers = [*include.glob("python3.*"), include, include / "i386-linux-gnu"]
    run("gcc", "-m32", "-w", "-DNDEBUG", "-shared", "-fPIC", "-nostdlib", *(f"-I{each}" for each in headers),
        package / "_core.c", *(LIBRARIES / name for name in ("libc.so.6", "libm.so.6", "libgcc_s.so.1")),
        "-o", package / "_core.so")  # fmt: skip


def run(*command: str | Path) -> None:
    """Run a command. Raises an error if it fails."""
    subprocess.run(command, check=True)


if __name__ == "__main__":
    if not PYTHON.exists():
        install()
    os.execv(PYTHON, [str(PYTHON), *sys.argv[1:]])
