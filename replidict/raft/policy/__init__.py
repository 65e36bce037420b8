"""What Raft leaves to its user: who creates a cluster, which members vote, and which of them should lead.

These modules use the algorithm, which knows nothing of them. Within `raft`, only the engine imports them.
"""
