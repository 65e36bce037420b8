"""Real Patronis with real PostgreSQL, on loopback. PostgreSQL refuses to run as root, so root runs them as `nobody`."""

import importlib
import importlib.metadata
import json
import os
import pwd
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing import resource_tracker
from pathlib import Path
from unittest import mock

import psutil
import psycopg
import yaml
from packaging.requirements import Requirement

import replidict
from replidict.testing.cluster import free_addresses
from tests.support.clusters import wait_until

# Importing Patroni replaces this function, which other tests need for `multiprocessing`.
with mock.patch.object(resource_tracker, "getfd"):
    importlib.import_module("replidict.contrib.patroni")

SCRIPTS = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]["scripts"]

TTL = 20
"""The shortest ttl that Patroni allows."""


def postgresql_programs() -> Path | None:
    """Return the folder with PostgreSQL's server programs: Debian's, or the one on the path."""
    found = [*sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), reverse=True), shutil.which("initdb")]
    return found[0] and Path(found[0]).resolve().parent


def script_of(command: str) -> str:
    """Return the script that pip installs for one of the package's commands."""
    module, function = SCRIPTS[command].split(":")
    return f"import sys\nfrom {module} import {function}\nif __name__ == '__main__':\n    sys.exit({function}())\n"


def configuration(name: str, folder: Path, section: dict, programs: Path | None = None) -> dict:
    """Return a complete patroni.yml, with free ports, short timeouts and synchronous replication."""
    api, database = free_addresses(2)
    return {
        "scope": "test",
        "name": name,
        "replidict": section,
        "restapi": {"listen": api, "connect_address": api},
        "bootstrap": {
            "dcs": {"ttl": TTL, "loop_wait": 1, "retry_timeout": 6, "synchronous_mode": True},
            "initdb": ["no-sync", {"locale": "C"}, {"encoding": "UTF8"}],
        },
        "postgresql": {
            "listen": database,
            "connect_address": database,
            "data_dir": str(folder / "postgresql"),
            "pgpass": str(folder / "pgpass"),
            **({"bin_dir": str(programs)} if programs else {}),
            "authentication": {user: {"username": user} for user in ("superuser", "replication", "rewind")},
            "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
            "basebackup": ["no-sync", {"checkpoint": "fast"}],
            "parameters": {
                "fsync": "off",
                "unix_socket_directories": str(folder),
                # Keep the shared memory of a killed server in its folder, which is removed.
                "dynamic_shared_memory_type": "mmap",
            },
        },
    }


class Installation:
    """The launchers, in a folder of the test, and the user who runs them.

    Root's Python and packages may be in folders that `nobody` can't enter, so that user gets a copy.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.python = Path(sys.executable)
        self.user = {}
        self.environment = {"PATH": os.defpath, "HOME": str(folder), "PYTHONPATH": os.pathsep.join(sys.path)}
        for command in ("replidict-patroni", "replidict-patronictl"):
            (folder / command).write_text(script_of(command))
        if os.geteuid() == 0:
            nobody = pwd.getpwnam("nobody")
            self.user = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
            self._copy_python()
            self._copy_packages()

    def _copy_python(self) -> None:
        self.python = Path(sys.executable).resolve()
        if all(each.stat().st_mode & 0o001 for each in (self.python, *self.python.parents)):
            return
        base = Path(sys.base_prefix)
        copy = self.folder / "python"
        library = Path(sysconfig.get_path("stdlib"))
        unused = shutil.ignore_patterns("site-packages", "test", "config-*", "idlelib", "*.opt-?.pyc")
        shutil.copytree(library, copy / library.relative_to(base), ignore=unused)
        for shared in (base / "lib").glob("*.so*"):
            shutil.copy(shared, copy / "lib", follow_symlinks=False)
        (copy / "bin").mkdir()
        self.python = Path(shutil.copy(self.python, copy / "bin"))
        self.environment["LD_LIBRARY_PATH"] = str(copy / "lib")

    def _copy_packages(self) -> None:
        packages = self.folder / "packages"
        shutil.copytree(Path(replidict.__file__).parent, packages / "replidict")
        names = ["replidict", "patroni", "psycopg", "psycopg-binary"]
        for name in names:
            package = importlib.metadata.distribution(name)
            for needed in map(Requirement, package.requires or ()):
                if needed.name not in names and (not needed.marker or needed.marker.evaluate({"extra": ""})):
                    names.append(needed.name)
            for file in package.files:
                if ".." not in file.parts and file.locate().is_file():
                    (packages / file).parent.mkdir(parents=True, exist_ok=True)
                    shutil.copy2(file.locate(), packages / file)
        self.environment["PYTHONPATH"] = str(packages)

    def hand_over(self) -> None:
        """Give all files in the folder to the user."""
        for path in (self.folder, *self.folder.rglob("*")) if self.user else ():
            os.chown(path, self.user["user"], self.user["group"], follow_symlinks=False)

    def start(self, command: str, *arguments: str | Path, **how) -> subprocess.Popen:
        line = [self.python, self.folder / command, *arguments]
        return subprocess.Popen(line, cwd=self.folder, **{"env": self.environment} | self.user | how)


class Machine:
    """A Patroni, its PostgreSQL, and its node."""

    def __init__(self, installation: Installation, name: str, section: dict) -> None:
        self.installation = installation
        self.name = name
        self.folder = installation.folder / name
        self.folder.mkdir()
        self.file = self.folder / "patroni.yml"
        self.log = self.folder / "log"
        section = {"data_dir": str(self.folder / "replidict"), **section}
        self.configuration = configuration(name, self.folder, section, postgresql_programs())
        self.file.write_text(yaml.safe_dump(self.configuration))
        self.patroni: subprocess.Popen | None = None

    def start(self) -> None:
        # All processes of the machine inherit this variable, including the daemons, which have no parent to find.
        environment = self.installation.environment | {"TEST_MACHINE": str(self.folder)}
        with self.log.open("a") as log:
            self.patroni = self.installation.start(
                "replidict-patroni", self.file, env=environment, stdout=log, stderr=log
            )

    def processes(self) -> list[psutil.Process]:
        """Return Patroni, the node process, the postmaster, and their children. PostgreSQL overwrites its environment,
        so it is recognized by its working directory."""
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.environ().get("TEST_MACHINE") == str(self.folder) or (
                    Path(process.cwd()).is_relative_to(self.folder)
                ):
                    found.append(process)
        return found

    def kill(self) -> None:
        """Kill all processes at once, as a power cut does."""
        while processes := self.processes():
            for end in (psutil.Process.suspend, psutil.Process.kill):
                for process in processes:
                    with suppress(psutil.NoSuchProcess):
                        end(process)
        if self.patroni:
            self.patroni.kill()
            self.patroni.wait()
        # A killed postmaster leaves a System V segment behind. The last word of this line is its id.
        with suppress(OSError, IndexError):
            segment = (self.folder / "postgresql" / "postmaster.pid").read_text().splitlines()[6].split()[1]
            subprocess.run(["ipcrm", "-m", segment], capture_output=True, check=False)

    def query(self, statement: str) -> list[tuple] | None:
        """Return the rows, or None if the server is down or refuses the statement."""
        host, port = self.configuration["postgresql"]["listen"].split(":")
        with (
            suppress(psycopg.Error),
            psycopg.connect(host=host, port=port, user="superuser", dbname="postgres", autocommit=True) as connection,
        ):
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []
        return None

    def is_primary(self) -> bool:
        return self.query("SELECT pg_is_in_recovery()") == [(False,)]

    def patronictl(self, *arguments: str) -> bytes:
        """Run patronictl with this machine's patroni.yml, and return its output."""
        command = "replidict-patronictl", "-c", self.file, *arguments
        with self.installation.start(*command, stdout=subprocess.PIPE) as process:
            return process.communicate(timeout=120)[0]

    def roles(self) -> dict[str, str]:
        """Return the members' roles, as patronictl lists them."""
        listed = self.patronictl("list", "--format=json")
        return {row["Member"]: row["Role"] for row in json.loads(listed or "[]")}


@contextmanager
def machines(count: int, secret: str) -> Iterator[list[Machine]]:
    """Start machines that each embed a member. Afterwards, kill them and print their logs."""
    with tempfile.TemporaryDirectory(prefix="patroni-") as folder:  # only its owner can enter pytest's own folder
        installation = Installation(Path(folder).resolve())
        peers = free_addresses(count)
        started = [
            Machine(installation, f"pg{number}", {"address": address, "peers": peers, "secret": secret})
            for number, address in enumerate(peers)
        ]
        installation.hand_over()
        try:
            for machine in started:
                machine.start()
            yield started
        finally:
            for machine in started:
                machine.kill()
                with suppress(OSError):
                    print(f"-- {machine.name} --\n{machine.log.read_text()}")


def primary_of(running: list[Machine]) -> Machine:
    """Wait until one of the machines is a primary, and check that no other is."""
    wait_for(lambda: any(machine.is_primary() for machine in running), "there is a primary")
    [primary] = [machine for machine in running if machine.is_primary()]
    return primary


def wait_for(condition, what: str) -> None:
    """Like `wait_until`, for conditions that are expensive to check."""
    wait_until(lambda: condition() or time.sleep(0.25), what, timeout=180)
