"""A member of the cluster. `raft_node` holds its copy of the dict, and `lifecycle` opens and closes it."""
