"""hashicorp/raft as a system under test: the Go program in `hashicorp_raft/`, built with the sources in `GOPATH` or
in Debian's packages."""

import gzip
import os
import shutil
import subprocess
from pathlib import Path

from benchmarks.support.processes import ROOT, Failed

DEBIAN_GOPATH = Path("/usr/share/gocode")
DEBIAN_PACKAGE = "golang-github-hashicorp-raft-dev"
RAFT = "github.com/hashicorp/raft"
PACKAGES = [RAFT, "github.com/hashicorp/raft-boltdb"]


def workspaces() -> list[Path]:
    """Return the folders in which Go looks for sources: those of `GOPATH`, and then Debian's."""
    folders = os.environ.get("GOPATH", "").split(os.pathsep)
    return [*(Path(folder).resolve() for folder in folders if folder), DEBIAN_GOPATH]


def workspace_of(package: str) -> Path | None:
    """Return the folder from which Go takes a package, if any has it."""
    return next((folder for folder in workspaces() if (folder / "src" / package).is_dir()), None)


def missing() -> str | None:
    """Return why hashicorp/raft can't take part, or None if it can."""
    if shutil.which("go") is None:
        return "hashicorp/raft is left out: no `go` on the PATH (Debian: apt-get install golang-go)"
    if not all(map(workspace_of, PACKAGES)):
        return (
            "hashicorp/raft is left out: its sources are not installed "
            "(Debian: apt-get install golang-github-hashicorp-raft-dev golang-github-hashicorp-raft-boltdb-dev)"
        )
    return None


def source_version() -> str:
    """Return the version of the sources that `build` uses. They don't state it themselves, so it is known only if they
    come from a Debian package, installed or unpacked."""
    workspace = workspace_of(RAFT)
    assert workspace is not None
    if workspace == DEBIAN_GOPATH and shutil.which("dpkg-query"):  # a container may have no changelogs
        query = ["dpkg-query", "--show", "--showformat=${Version}", DEBIAN_PACKAGE]
        return subprocess.run(query, capture_output=True, text=True, check=False).stdout or "unknown"
    changelog = workspace.parent / "doc" / DEBIAN_PACKAGE / "changelog.Debian.gz"
    if not changelog.exists():
        return "unknown"
    with gzip.open(changelog, "rt", encoding="utf-8") as lines:
        return lines.readline().split()[1].strip("()")  # "name (version) suite; ..."


def version() -> str:
    """Return the version of hashicorp/raft, and that of Go."""
    go = subprocess.run(["go", "version"], capture_output=True, text=True, check=True).stdout.split()[2]
    return f"{source_version()} ({go})"


def build(program: Path) -> None:
    """Build the program, without Go modules and without a network."""
    done = subprocess.run(
        ["go", "build", "-o", str(program), "./benchmarks/systems/hashicorp_raft"],
        cwd=ROOT,
        env={**os.environ, "GO111MODULE": "off", "GOPATH": os.pathsep.join(map(str, workspaces()))},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise Failed(f"hashicorp/raft can't be built: {done.stderr}")
