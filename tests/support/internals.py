"""The parts behind a dict. No other module of the tests knows how a dict refers to them."""

from replidict.api.internals import core_of


def runner_of(d):
    """Return what runs the dict's copy: a `NodeRunner`, an `AttachedRunner` or a `ConnectedRunner`."""
    return core_of(d).runner


def copy_of(d):
    """Return the dict's copy: a `RaftNode` or a `RemoteCopy`."""
    return core_of(d).copy
