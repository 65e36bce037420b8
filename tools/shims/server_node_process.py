"""Installed as `replidict/server/node_process.py`, which a running program of 0.3.0 imports after an upgrade."""

from replidict.node.sharing.node_process import run as run
