"""Raft: a module for each part of the algorithm, and the engine that runs them."""
