"""Tries every order of messages, timeouts and crashes on the real Raft engine, within small bounds.

See docs/internals/raft.md, and then read the modules in this order:

    cases       where each search starts, and what may happen in it
    search      the breadth-first search, and the check that the cluster can make progress
    moves       what can happen next
    world       the nodes and the messages between them
    invariants  what must hold in every state
    states      recognizes a state of a node that was seen before
    node        runs the engine
    stand_ins   replaces the disk, and the parts that are left out
    words       describes a move

It checks that:

- No term has two leaders, no index has two committed entries, and no node stops with an error.
- A node that lacks a committed entry can't win an election, and a leader counts only entries that a follower has
  stored.
- No linearizable read is stale, with or without a lease, and the state of a running node never goes back.
- Each node uses the last configuration in its log, or a later committed one.
- From each state in which no message can arrive, the cluster recovers if the faults end and the nodes time out in turn.

A case fails if it can't be searched completely. A violation comes with a shortest trace. To see one, run
`python -m tests.raft.explorer write --without acknowledge-after-the-disk`.

The search is complete within these bounds:

- Nodes: two to five. In some cases, including all with four or five nodes, only two or three exchange messages during
  the search.
- Start: a scripted situation with a few entries and terms, such as diverged logs or a half-finished removal.
- Actions: one to five per case, each at most once and at any moment. An action is a write, read, timeout, heartbeat,
  broken connection, crash, power cut before a sync, lost disk, membership change or transfer.
- Messages: each connection delivers in order, with any delay. A few cases also lose or repeat one message. A busy
  node's signs of life are sent only in the cases whose names begin with `busy`.
- Steps: a node takes its step after each message, except once in one case.
- Votes: without leases, a follower votes even if it has just heard from a leader.
- Time: a clock moves only at a timeout or a heartbeat. With leases, all clocks move together. Each node's random
  numbers are one constant, and all times older than an election timeout count as equal.
"""
