"""`get_many` reads several keys at one revision."""

from dataclasses import dataclass

import pytest

from replidict.fsm.state_machine import StateMachine


@dataclass
class Point:
    x: int


def test_it_returns_the_keys_that_exist(any_dict):
    """`get_many` returns the keys that exist, in the caller's order and as the caller spelled them. Equal keys,
    prefixes and types work as for `get`. A single string is refused."""
    d = any_dict
    d.update({"points/a": {"x": 1}, "none": None, 1: "one", (1, "b"): "pair"})
    found = d.get_many(iter([(1.0, "b"), "missing", 1.0, object(), "none", "none"]), linearizable=True)
    # Comparing `repr` also checks the order, and that the key is 1.0 and not 1.
    assert repr(found) == repr({(1.0, "b"): "pair", 1.0: "one", "none": None}) and d.get_many([]) == {}
    with pytest.warns(UserWarning, match="never found"):
        assert d.sub("points/", type=Point).get_many(["a", "b", 1]) == {"a": Point(1)}
    with pytest.raises(TypeError, match=r"single key.*get\(\)"):
        d.get_many("none")


def test_the_values_are_from_one_revision(d, monkeypatch):
    """`get_many` returns values from one revision, even if both keys are rewritten after each lookup."""
    keys = ["a", (1, "b")]
    find = StateMachine.find
    d.update(dict.fromkeys(keys, 0))

    def find_and_write(machine, key):
        found = find(machine, key)
        d.update(dict.fromkeys(keys, d.revision))
        return found

    monkeypatch.setattr(StateMachine, "find", find_and_write)
    first, second = d.get_many(keys).values()
    assert first == second > 0
