"""Scenarios written by hand, for situations that random runs rarely reach or don't treat as errors.

Each scenario is a function that gets a cluster which is not started yet, and raises `Violation` if something goes
wrong. Any node may be elected, so a scenario first finds out which one leads.
"""
