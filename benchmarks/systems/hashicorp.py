"""hashicorp/raft as a system under test: the Go program in `hashicorp_raft/`, built with the sources in Debian's
packages."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from benchmarks.support.processes import ROOT, Failed

GOPATH = Path("/usr/share/gocode")
PACKAGES = [GOPATH / "src/github.com/hashicorp" / name for name in ("raft", "raft-boltdb")]


def missing() -> str | None:
    """Return why hashicorp/raft can't take part, or None if it can."""
    if shutil.which("go") is None:
        return "hashicorp/raft is left out: no `go` on the PATH (Debian: apt-get install golang-go)"
    if not all(path.is_dir() for path in PACKAGES):
        return (
            "hashicorp/raft is left out: its sources are not installed "
            "(Debian: apt-get install golang-github-hashicorp-raft-dev golang-github-hashicorp-raft-boltdb-dev)"
        )
    return None


def version() -> str:
    """Return the version of Debian's package, and that of Go."""
    query = ["dpkg-query", "--show", "--showformat=${Version}", "golang-github-hashicorp-raft-dev"]
    found = subprocess.run(query, capture_output=True, text=True, check=False).stdout
    go = subprocess.run(["go", "version"], capture_output=True, text=True, check=True).stdout.split()[2]
    return f"{found or 'unknown'} ({go})"


def build(program: Path) -> None:
    """Build the program, without Go modules and without a network."""
    done = subprocess.run(
        ["go", "build", "-o", str(program), "./benchmarks/systems/hashicorp_raft"],
        cwd=ROOT,
        env={**os.environ, "GO111MODULE": "off", "GOPATH": str(GOPATH)},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise Failed(f"hashicorp/raft can't be built: {done.stderr}")
