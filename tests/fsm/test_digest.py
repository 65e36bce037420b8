"""The digest of a state depends only on the state, not on how it was reached."""

from collections.abc import Iterable, Mapping
from random import Random
from typing import Any
from unittest import mock

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict.fsm import digest
from replidict.fsm.digest import StateDigest, digest_of
from replidict.fsm.loaded_state import LoadedState
from replidict.fsm.outcomes import Item, Session, in_columns
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC, encode, encode_key
from tests.support.random_logs import histories
from tests.support.state_machine import apply_operation, new_state_machine, reloaded, replay
from tests.support.storage import put


@pytest.mark.slow
@settings(max_examples=60)
@given(histories(), st.lists(st.integers(0, 30), max_size=4), st.randoms())
def test_the_digest_depends_on_the_state_alone(history: list[bytes], cuts: list[int], order: Random) -> None:
    """A state always has the same digest: applied at once or in parts, with other digests in between, loaded, or loaded
    and then applied further, and however many rows are hashed at a time."""
    # `whole` applies three commands at a time, and hashes its rows one by one.
    with mock.patch.object(digest, "SETTLE_ROWS", 1):
        whole = StateMachine(DEFAULT_CODEC)
        for cut in (*range(0, len(history), 3), len(history)):
            replay(history[:cut], whole)
            whole.take_changes()

    # `machine` applies them in random parts, and is sometimes hashed or reloaded in between.
    machine = StateMachine(DEFAULT_CODEC)
    for cut in sorted(cuts):
        replay(history[:cut], machine)
        machine.take_changes()
        if order.random() < 0.5:
            machine.digest()
        if order.random() < 0.5:
            machine = reloaded(machine)
    replay(history, machine)
    machine.take_changes()
    assert machine.digest() == whole.digest() == reloaded(whole, order).digest()


def test_the_digest_is_the_same_everywhere() -> None:
    """The digest of a state is the same in every release, because nodes with different digests would stop (rule 3)."""
    digest = digest_with(
        [Item(encode_key("key"), encode("value"), 7, 3), Item(encode_key(("a", 1)), b"x" * 5_000, 8, 4)],
        {5: Session(2, 9, ((1, [True, 7, b"bytes", None, [b"a", b"b"]]), (2, ["LockLost: in words"])))},
        {"level": b"\x02"},
        (8, 5),
    )
    assert digest.hex() == "d8c400adedc07df9a2d7e5f658f11d3b"


ITEM = Item(encode_key("key"), encode("value"), 7, 3)
SESSION = Session(2, 9, ((1, [True, 7]), (2, ["LockLost: gone"])))
replace = msgspec.structs.replace


def digest_with(
    items: Iterable[Item] = (ITEM,),
    sessions: Mapping[int, Session] = {5: SESSION},
    system_rows: Mapping[str, bytes] = {"token": b"\x01"},
    counters: tuple[int, int] = (7, 4),
) -> bytes:
    state = StateDigest(sessions)
    rows = [(item.position, item.key, item.value, item.revision) for item in items]
    assert [*state.add_keys(in_columns(rows))] == [*in_columns(rows)]
    assert dict(state.add_system_rows(system_rows.items())) == system_rows
    return digest_of(state.settle(), *counters)


def test_any_difference_changes_the_digest() -> None:
    """Every key, value, revision, position, session, reply, system row and counter affects the digest."""
    items: list[dict[str, Any]] = [
        {"stored_key": b"\xa3kez"},
        {"value": b"\xa5valuf"},
        {"revision": 6},
        {"position": 2},
    ]
    replies = [((1, [False, 7]), (2, ["LockLost: gone"])), ((1, [True, 7]), (2, ["LeaseLost: gone"]))]
    sessions: list[dict[str, Any]] = [{"sequence": 3}, {"used": 8}, *({"replies": each} for each in replies)]
    others = [
        *(digest_with([replace(ITEM, **change)]) for change in items),
        *(digest_with(sessions={5: replace(SESSION, **change)}) for change in sessions),
        *(digest_with(system_rows=system_rows) for system_rows in ({"token": b"\x02"}, {"tokem": b"\x01"}, {})),
        *(digest_with(counters=counters) for counters in ((8, 4), (7, 5))),
    ]
    assert digest_with() not in (*others, digest_with([]), digest_with(sessions={6: SESSION}), digest_with(sessions={}))


def test_words_make_no_difference() -> None:
    """The text of a refusal doesn't affect the digest, because it may differ between releases (rule 4)."""
    reworded = replace(SESSION, replies=((1, [True, 7]), (2, ["LockLost: in other words"])))
    assert digest_with(sessions={5: reworded}) == digest_with()


def test_what_gathers_is_bounded() -> None:
    """However rarely the digest is needed, the number of old rows that are kept for it is limited (rule 2)."""
    machine = new_state_machine()
    for number in range(3 * digest.GATHER_ROWS):
        apply_operation(machine, put(f"key {number}", number))
        machine.take_changes()
        assert len(machine._digest._changes) < digest.GATHER_ROWS


def test_a_state_that_was_not_hashed_has_no_digest() -> None:
    """A state that is loaded with `has_digest=False`, as in a connected program, has an empty digest,
    not a wrong one.
    """
    machine = StateMachine(DEFAULT_CODEC)
    rows = [(1, encode_key("k"), b"\x01", 1)]
    for has_digest in False, True:
        machine.restore(LoadedState(rows, (), index=1, revision=1, next_position=2, has_digest=has_digest))
        assert bool(machine.digest()) is has_digest
