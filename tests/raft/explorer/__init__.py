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
"""
