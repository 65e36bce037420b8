"""Runs in a member of the cluster: the copy of the dict that has a Raft engine and a store."""
