"""A node's persistent storage: one SQLite file with its Raft log, its vote and its copy of the dict."""
