"""Networks for tests, inside namespaces that disappear with all their processes when the first one ends."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys

import pytest

IN_NAMESPACES = ["unshare", "--mount", "--net", "--pid", "--uts", "--fork", "--kill-child", "--mount-proc"]
"""Runs the command that follows in new network, mount, process and host name namespaces."""
if sys.platform == "linux" and os.geteuid() != 0:
    IN_NAMESPACES.append("--map-root-user")

_FOR_NETNS = "mount -t tmpfs none /run && mkdir /run/netns"


def skip_without_namespaces() -> None:
    """Skip the calling test if this system can't make network namespaces and bridges."""
    needed = f"{_FOR_NETNS} && ip netns add a && ip link add lan type bridge"
    tried = subprocess.run(shlex.join([*IN_NAMESPACES, "sh", "-c", needed]), shell=True, capture_output=True, text=True)
    if tried.returncode != 0:
        pytest.skip(f"there can be no network namespaces here: {tried.stderr.strip()}")


def ip(words: str) -> None:
    subprocess.run(["ip", *words.split()], check=True)


def make_bridge(address: str) -> None:
    """Prepare for `ip netns`, and make the bridge `lan`, on which this process has `address`."""
    assert os.getpid() == 1, "this must run under IN_NAMESPACES"
    subprocess.run(_FOR_NETNS, shell=True, check=True)
    ip("link set lo up")
    ip("link add lan address 02:00:00:00:00:01 type bridge")  # otherwise its MAC address changes with its ports
    ip(f"addr add {address}/16 dev lan")
    ip("link set lan up")
