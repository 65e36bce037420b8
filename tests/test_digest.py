"""The digest of a state depends only on the state, not on how it was reached."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any
from unittest import mock

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict.machine import commands as cmd
from replidict.machine import digest
from replidict.machine.codec import DEFAULT_CODEC, encode, encode_key
from replidict.machine.digest import StateDigest, digest_of
from replidict.machine.outcomes import Item, Session
from replidict.machine.state_machine import StateMachine
from tests.test_state_machine import _histories, replay


def loaded(machine: StateMachine, order: Random | None = None) -> StateMachine:
    """A new machine with the state of `machine`. Sessions and kept rows are loaded in any order."""
    again = StateMachine(DEFAULT_CODEC)
    rows = [(item.position, item.key, item.value, item.revision) for item in machine.items.values()]
    sessions, kept = list(machine.sessions.items()), list(machine.kept.items())
    if order is not None:
        order.shuffle(sessions)
        order.shuffle(kept)
    again.load(
        rows, sessions, index=machine.applied_index, revision=machine.revision,
        next_position=machine.next_position, kept=kept,
    )  # fmt: skip
    return again


@settings(max_examples=60, deadline=None)
@given(_histories(), st.lists(st.integers(0, 30), max_size=4), st.randoms())
def test_the_digest_depends_on_the_state_alone(history: list[bytes], cuts: list[int], order: Random) -> None:
    """A state always has the same digest: applied at once or in parts, with other digests in between, loaded, or loaded
    and then applied further, and however many rows are hashed at a time."""
    with mock.patch.object(digest, "SETTLE_ROWS", 1):
        whole = StateMachine(DEFAULT_CODEC)
        for cut in (*range(0, len(history), 3), len(history)):
            replay(history[:cut], whole)
            whole.take_changes()
    machine = StateMachine(DEFAULT_CODEC)
    for cut in sorted(cuts):
        replay(history[:cut], machine)
        machine.take_changes()
        if order.random() < 0.5:
            machine.digest()
        if order.random() < 0.5:
            machine = loaded(machine)
    replay(history, machine)
    machine.take_changes()
    assert machine.digest() == whole.digest() == loaded(whole, order).digest()


def test_the_digest_is_the_same_everywhere() -> None:
    """The digest of a state is the same in every release, because nodes with different digests would stop (rule 3)."""
    state = StateDigest(
        [Item(encode_key("key"), encode("value"), 7, 3), Item(encode_key(("a", 1)), b"x" * 5_000, 8, 4)],
        {5: Session(2, 9, ((1, [True, 7, b"bytes", None, [b"a", b"b"]]), (2, ["LockLost: in words"])))},
        {"level": b"\x02"},
    )
    assert digest_of(state.settle(), 8, 5).hex() == "d8c400adedc07df9a2d7e5f658f11d3b"


ITEM = Item(encode_key("key"), encode("value"), 7, 3)
SESSION = Session(2, 9, ((1, [True, 7]), (2, ["LockLost: gone"])))
replace = msgspec.structs.replace


@pytest.mark.parametrize(
    "change",
    [
        lambda state: state[0].__setitem__(0, replace(ITEM, key=encode_key("kez"))),
        lambda state: state[0].__setitem__(0, replace(ITEM, value=encode("valuf"))),
        lambda state: state[0].__setitem__(0, replace(ITEM, revision=6)),
        lambda state: state[0].__setitem__(0, replace(ITEM, position=2)),
        lambda state: state[0].clear(),
        lambda state: state[1].update({5: replace(SESSION, sequence=3)}),
        lambda state: state[1].update({5: replace(SESSION, used=8)}),
        lambda state: state[1].update({5: replace(SESSION, replies=((1, [False, 7]), *SESSION.replies[1:]))}),
        lambda state: state[1].update({5: replace(SESSION, replies=((1, [True, 7]), (2, ["LeaseLost: gone"])))}),
        lambda state: state[1].update({6: state[1].pop(5)}),
        lambda state: state[1].clear(),
        lambda state: state[2].update(token=b"\x02"),
        lambda state: state[2].update(tokem=state[2].pop("token")),
        lambda state: state[2].clear(),
        lambda state: state[3].update(revision=8),
        lambda state: state[3].update(next_position=5),
    ],
)
def test_whatever_differs_makes_another_digest(change: Callable[[Any], None]) -> None:
    """Every key, value, revision, position, session, reply, kept row and counter affects the digest."""

    def made(state: Any) -> bytes:
        return digest_of(StateDigest(*state[:3]).settle(), **state[3])

    state: Any = ([ITEM], {5: SESSION}, {"token": b"\x01"}, {"revision": 7, "next_position": 4})
    before = made(state)
    change(state)
    assert made(state) != before


def test_words_make_no_difference() -> None:
    """The text of a refusal doesn't affect the digest, because it may differ between releases (rule 4)."""
    sums = [
        StateDigest([], {5: Session(2, 9, ((2, [f"EncodingError: {words}"]),))}).settle()
        for words in ("in these words", "in others")
    ]
    assert sums[0] == sums[1]


def test_what_gathers_is_bounded() -> None:
    """However rarely the digest is needed, the number of old rows that are kept for it is limited (rule 2)."""
    machine = StateMachine(DEFAULT_CODEC)
    machine.apply(1, cmd.encode(cmd.OpenSession(b"nonce")))
    for number in range(3 * digest.GATHER_ROWS):
        put = cmd.Put(encode_key(f"key {number}"), encode(number))
        machine.apply(number + 2, cmd.encode(cmd.Batch(1, number + 1, number, [put])))
        machine.take_changes()
        assert len(machine._digest._changes) < digest.GATHER_ROWS
