"""A closed dict lets go of its values, and reads that are under way don't take it for an empty one."""

import asyncio
import gc
from logging import Logger
from types import FunctionType, ModuleType

import pytest
from msgspec import Struct, structs

from replidict import ClosedError
from replidict.local_copy.watch_history import Interest
from tests.support.internals import copy_of

VALUE = b"a value that takes memory"


def refers_to_value(*roots):
    """Whether any bytes that contain `VALUE` can be reached from these objects, other than through global names."""
    seen = {}
    pending = list(roots)
    while pending:
        each = pending.pop()
        if id(each) in seen or isinstance(each, type | ModuleType | Logger):
            continue
        seen[id(each)] = each
        if isinstance(each, FunctionType):
            pending += each.__closure__ or ()
        elif isinstance(each, Struct):  # some hide their fields from the garbage collector
            pending += structs.astuple(each)
        else:
            pending += gc.get_referents(each)
    return any(isinstance(each, bytes) and each is not VALUE and VALUE in each for each in seen.values())


@pytest.mark.slow
def test_close_frees_the_values(open_dict):
    """That holds while the program still refers to the dict, a sub-dict and a watch, so no collection could help."""
    with open_dict() as d:
        d.set_quota("a/", 1_000_000, evict=True)  # its order of eviction has the items, too
        sub = d.sub("a/")
        watch = d.watch()
        sub["1"] = VALUE
        assert watch.next(60) is not None
        assert asyncio.run(d.aio.get("a/1")) == VALUE
        assert len(list(sub.scan())) == len(sub) == 1
        assert refers_to_value(d)
    assert not refers_to_value(d, sub, watch)
    watch.close()


def test_a_read_that_is_under_way_fails(d):
    """It has passed the check for a closed dict, and must find neither a missing key nor a gap in the history."""
    copy = copy_of(d)
    cursor = copy.cursor(Interest(), lambda: None)
    d["a"] = 1
    d.close()
    items = copy.machine.items
    for read in (cursor.read, items.keys, items.values, items.items, lambda: items.get("a"), lambda: reversed(items)):
        with pytest.raises(ClosedError):
            read()


def test_what_outlives_the_values(d):
    """A view of the map keeps its items, the status keeps its counts, and `aio` stays the same object."""
    d.update(a=1, b=2)
    view = copy_of(d).machine.frozen_view(if_small=True)
    a = d.aio
    d.close()
    d.close()
    assert list(view) == ["a", "b"]
    assert d.status().keys == 2 and d.status().log_entries > 0
    assert d.aio is a
