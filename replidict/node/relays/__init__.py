"""Lets a node use its programs' code: their codec, and their `discover=` function."""
