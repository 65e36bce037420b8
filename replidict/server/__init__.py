"""Runs in the process that has a node: opens and closes it, and serves its clients and the programs that use it."""
