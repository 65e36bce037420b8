"""Runs in a member of the cluster. `raft_node` is its copy of the dict, and `lifecycle` opens and closes it."""
