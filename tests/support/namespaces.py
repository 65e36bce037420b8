"""Networks for tests, inside namespaces that disappear with all their processes when the first one ends."""

import os
import shlex
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

IN_NAMESPACES = ["unshare", "--mount", "--net", "--pid", "--uts", "--fork", "--kill-child", "--mount-proc"]
"""Runs the command that follows in new network, mount, process and host name namespaces."""
if sys.platform == "linux" and os.geteuid() != 0:
    IN_NAMESPACES.append("--map-root-user")

_FOR_NETNS = "mount -t tmpfs none /run && mkdir /run/netns"


def skip_without_namespaces() -> None:
    """Skip the calling test if this system can't make network namespaces and bridges."""
    if sys.platform != "linux":
        pytest.skip("needs Linux: network namespaces")
    needed = f"{_FOR_NETNS} && ip netns add a && ip link add lan type bridge"
    tried = subprocess.run(shlex.join([*IN_NAMESPACES, "sh", "-c", needed]), shell=True, capture_output=True, text=True)
    if tried.returncode != 0:
        pytest.skip(f"there can be no network namespaces here: {tried.stderr.strip()}")


def ip(words: str) -> None:
    subprocess.run(["ip", *words.split()], check=True)


def _on(device: str, address: str) -> str:
    """Return the arguments of `ip addr add`. With `nodad`, an IPv6 address can be used at once."""
    return f"{address}/64 dev {device} nodad" if ":" in address else f"{address}/16 dev {device}"


def make_bridge(address: str) -> None:
    """Prepare for `ip netns`, and make the bridge `lan`, on which this process has `address`."""
    assert os.getpid() == 1, "this must run under IN_NAMESPACES"
    subprocess.run(_FOR_NETNS, shell=True, check=True)
    ip("link set lo up")
    ip("link add lan address 02:00:00:00:00:01 type bridge")  # otherwise its MAC address changes with its ports
    ip(f"addr add {_on('lan', address)}")
    ip("link set lan up")


def plug_in(name: str, address: str) -> None:
    """Make a network namespace that has `address` on the bridge."""
    ip(f"netns add {name}")
    ip(f"link add {name} type veth peer name eth0 netns {name}")
    ip(f"link set {name} master lan up")
    ip(f"-n {name} addr add {_on('eth0', address)}")
    for device in ("lo", "eth0"):
        ip(f"-n {name} link set {device} up")


def unplug(name: str) -> None:
    """Remove what `plug_in` made. Connections are not closed: the address just stops answering."""
    ip(f"link delete {name}")
    ip(f"netns delete {name}")


class Hosts:
    """Stands in for DNS, with a hosts file that only this mount namespace and its children see."""

    SIZE = 2048

    def __init__(self, file: Path) -> None:
        assert os.getpid() == 1, "this must run under IN_NAMESPACES"
        self._file = file
        file.touch()
        self.publish([])
        subprocess.run(["mount", "--bind", file, "/etc/hosts"], check=True)
        os.environ["RESOLV_MULTI"] = "on"  # a name may have several lines

    def publish(self, records: Iterable[tuple[str, str]]) -> None:
        """Replace all records, which are pairs of an IP address and a name."""
        text = "".join(f"{address} {name}\n" for address, name in [("127.0.0.1", "localhost"), *records])
        with self._file.open("r+") as file:  # overwrite it, so that no lookup finds it empty
            file.write(text.ljust(self.SIZE, "\n"))


def run_in_namespaces(module: str, *arguments: object) -> None:
    """Run a module under `IN_NAMESPACES`, and fail if it does. Skips the calling test if that is not possible here."""
    skip_without_namespaces()
    command = [*IN_NAMESPACES, sys.executable, "-m", module, *map(str, arguments)]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=400)
    assert done.returncode == 0, done.stderr
