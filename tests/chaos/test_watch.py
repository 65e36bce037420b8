"""The chaos test of watches: its checker finds errors, and a short run on real processes finds none."""

from pathlib import Path
from typing import Any

import pytest

from tests.chaos import watch
from tests.chaos.check_watch import Feed, Truth, Write, check_feed, check_final, check_writes

pytestmark = pytest.mark.slow


def change(revision: int, *events: tuple[str, str, Any, Any]) -> tuple[int, str, list[list[Any]]]:
    return revision, "changes", [list(event) for event in events]


HISTORY = [
    change(1, ("set", "a", ["one", 2], None), ("set", "k/b", ["one", 2], None)),
    change(2, ("set", "a", ["two", 1], ["one", 2])),
    change(3, ("set", "k/b", ["three", 2], ["one", 2]), ("delete", "a", None, ["two", 1])),
]
CONTENT = {"k/b": ["three", 2]}
SNAPSHOT = (2, "snapshot", [["set", "a", ["two", 1], None], ["set", "k/b", ["one", 2], None]])


def violations_of(changes: list[Any], **how: Any) -> list[str]:
    """What the checker finds wrong with this watch, when compared with a correct one."""
    right = Feed("right", changes=HISTORY, after=0, until=3)
    other = Feed("other", changes=changes, **how)
    truth = Truth([right, other])
    assert check_feed(right, truth) == []
    return truth.violations + check_feed(other, truth)


def test_right_watches_pass() -> None:
    """The checker accepts correct watches that start at the beginning, with a snapshot, or after a revision."""
    prefix = [change(1, ("set", "k/b", ["one", 2], None)), change(3, ("set", "k/b", ["three", 2], ["one", 2]))]
    assert violations_of(HISTORY, after=0, until=3) == []
    assert violations_of(prefix, wants=lambda key: key.startswith("k/"), after=0, until=3) == []
    assert violations_of([SNAPSHOT, HISTORY[2]], until=3) == []
    assert violations_of(HISTORY[1:], after=1, until=3) == []
    assert violations_of([HISTORY[0], SNAPSHOT, HISTORY[2]], after=0, until=3) == []
    truth = Truth([Feed("right", changes=HISTORY)])
    assert check_writes(truth, [Write("one"), Write("two", 2), Write("three", 3)], ["four"]) == ([], 0)
    assert check_final(truth, CONTENT) == []


@pytest.mark.parametrize(
    ("changes", "what"),
    [
        (HISTORY[:2], "revision 3 was not delivered"),
        ([HISTORY[0], HISTORY[2]], "revision 2 was not delivered"),
        ([*HISTORY, HISTORY[2]], "revision 3 comes after 3"),
        ([HISTORY[1], HISTORY[0], HISTORY[2]], "revision 1 comes after 2"),
        ([change(1, ("set", "a", ["one", 2], None)), *HISTORY[1:]], "of revision 1 it delivered"),
        ([SNAPSHOT, HISTORY[1], HISTORY[2]], "revision 2 comes after 2"),
        ([(2, "snapshot", SNAPSHOT[2][:1]), HISTORY[2]], "is not the state"),
    ],
    ids=["the last one dropped", "one dropped", "one twice", "out of order", "split", "twice with a snapshot", "part"],
)
def test_wrong_watches_are_found(changes: list[Any], what: str) -> None:
    """The checker finds a change that was dropped, reported twice, out of order or in part, and a wrong snapshot."""
    assert any(what in each for each in violations_of(changes, after=0, until=3))


def test_a_wrong_watch_of_some_keys_is_found() -> None:
    """The checker finds a watch of some keys that misses a change, reports other keys, or ends in a wrong state."""
    # The watch is for the key "a". An event is its kind, key, new value and previous value.
    wants = {"wants": lambda key: key == "a", "after": 0, "until": 3}
    first = change(1, ("set", "a", ["one", 2], None))
    second = HISTORY[1]
    assert violations_of([first, second, change(3, ("delete", "a", None, ["two", 1]))], **wants) == []

    # Without the deletion, a change is missing and the final state is wrong. `HISTORY[0]` includes another key.
    assert any("revision 3 was not delivered" in each for each in violations_of([first, second], **wants))
    assert any("of revision 1 it delivered" in each for each in violations_of([HISTORY[0], second], **wants))
    assert any("make 1 keys" in each for each in violations_of([first, second], **wants))


def test_wrong_writes_are_found() -> None:
    """The checker finds a command that was applied twice, in part or although it was refused, an acknowledged write
    that is missing, and a dict with different contents."""
    # A stored value is [command id, number of keys changed]. `check_writes` takes the acknowledged writes and the
    # refused ids, and returns the errors and the number of writes that no watch could have seen.
    truth = Truth([Feed("one", changes=[*HISTORY, change(4, ("set", "a", ["two", 1], None))])])
    assert check_writes(truth, [], [])[0] == ["two happened at revisions [2, 4]"]
    assert "never delivered" in check_writes(truth, [Write("five", 4)], [])[0][-1]
    assert "refused" in check_writes(truth, [], ["one"])[0][-1]
    assert "acknowledged as 3" in check_writes(truth, [Write("one", 3)], [])[0][-1]

    # This command has changed two keys, but the watch shows only one.
    truth = Truth([Feed("one", changes=[change(1, ("set", "a", ["one", 2], None))])])
    assert "no whole command" in check_writes(truth, [], [])[0][0]
    assert check_final(truth, {}) and check_final(Truth([]), {})

    # A write from before the watch began is no error.
    assert check_writes(Truth([Feed("one", changes=HISTORY[1:])]), [Write("one", 1)], []) == ([], 1)


@pytest.mark.exhaustive
def test_a_short_run(tmp_path: Path) -> None:
    """A node is killed and replaced. Every watcher, in the process or over HTTP, gets every change once, whole and in
    order (guarantee: No missed changes)."""
    summary = watch.run(tmp_path, seconds=0, seed=1, plan=["replace one"])
    assert summary["violations"] == []
    assert summary["commands"] > 50 and summary["changes delivered"] > 250
    assert all(each["changes"] > 20 for each in summary["over HTTP"].values())
