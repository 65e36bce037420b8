"""A dict is opened only where the checks of lost changes work, or the user has chosen to go on without them."""

from functools import cache

import pytest

from replidict import ReplicatedDict, ReplidictError
from replidict.calls import lost_changes, lost_changes_trial
from tests.support.clusters import QUICK, free_addresses

ALLOW = "REPLIDICT_ALLOW_LOST_CHANGES"

OTHER_BYTECODE = {
    "a change goes unnoticed": ("_uses_of_result", lambda *_: ()),
    "a read looks like a change": ("_position_of_change", lambda *_: 0),
    "the read of += goes unnoticed": ("_is_augmented", lambda *_: False),
    "the write of += goes unnoticed": ("_stores_augmented", lambda *_: False),
    "a replaced variable goes unnoticed": ("_unread_variable", lambda *_: None),
    "every variable looks replaced": ("_unread_variable", lambda *_: "value"),
    "the bytecode can't be read": ("_instructions", lambda *_: []),
}


@pytest.fixture(autouse=True)
def first_opening(monkeypatch):
    """The trial has not run yet, and its outcome is forgotten after the test."""
    monkeypatch.setattr(lost_changes_trial, "_checks_work", cache(lost_changes_trial._checks_work.__wrapped__))
    monkeypatch.setattr(lost_changes, "_statements", {})
    monkeypatch.setattr(lost_changes, "is_enabled", True)
    monkeypatch.delenv(ALLOW, raising=False)


@pytest.mark.parametrize("fault", OTHER_BYTECODE)
def test_no_dict_is_opened_where_the_checks_fail(tmp_path, monkeypatch, fault):
    """Each way of opening raises before it has created anything, and says how to go on."""
    monkeypatch.setattr(lost_changes, *OTHER_BYTECODE[fault])
    folder = tmp_path / "d"
    places = {ReplicatedDict: folder, ReplicatedDict.attach: folder, ReplicatedDict.connect: free_addresses(1)}
    for open_dict, place in places.items():
        with pytest.raises(ReplidictError, match=f"{ALLOW}=1"):
            open_dict(place, timeout=0.1)
    assert not folder.exists()


@pytest.mark.parametrize("checks_work", [True, False])
def test_the_variable_turns_off_only_checks_that_fail(tmp_path, monkeypatch, checks_work):
    """A deployment that keeps the variable gets the checks back with an interpreter on which they work."""
    monkeypatch.setenv(ALLOW, "1")
    if not checks_work:
        monkeypatch.setattr(lost_changes, *OTHER_BYTECODE["the bytecode can't be read"])
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        d["n"] = 1
        d["n"] += 1
        assert d["n"] == 2
    assert lost_changes.is_enabled is checks_work
