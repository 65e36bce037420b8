"""Each operation declares what it touches, opens and costs, and the declaration agrees with what it does."""

from __future__ import annotations

from typing import get_args

import pytest

from replidict.command.log_entries import described
from replidict.machine import commands as cmd
from replidict.machine.codec import encode, encode_key
from replidict.machine.size.growth import ADD_NOTHING, Growth
from tests.support.state_machine import apply_next, batch, do, opened, perform
from tests.support.token_holder import Generator

LEASE = 1
KEY, VALUE = encode_key("own/a"), encode(1)


class Ordinary(Generator):
    """Makes operations with the arguments of a well-behaved program."""

    def _make(self, info, name):
        made = super()._make(info, name)
        if type(made) is bytes:
            return KEY if name in ("key", "checks", "items") else VALUE
        return {int: self.random.choice([LEASE, 2]), str: "own/q/"}.get(type(made), made)


def examples(kind):
    generator = Ordinary(0, [LEASE])
    return [generator.make(kind) for _ in range(30)]


@pytest.mark.parametrize("kind", get_args(cmd.Part))
def test_an_operation_has_its_own_traits(kind):
    """A subclass inherits no rights. The traits account for every id, error, value, key and prefix in its fields."""
    assert "traits" in vars(kind), "see 'Adding an operation' in CONTRIBUTING.md"
    traits, fields = kind.traits, set(kind.__struct_fields__)
    assert set(traits.uses) == fields & {"session", "lease", "leases", "request"}
    assert set(traits.opens) - {"series"} <= set(traits.uses)
    assert traits.stores_error == ("error" in fields and kind is not cmd.ImportJob)  # `Growth` counts that one's error
    for operation in examples(kind):
        touches = [*traits.touches(operation)]
        if any(touch.kind == "cluster" or touch.name == "" for touch in touches):
            continue  # no token may use it, or only one that may write everything
        given = [getattr(operation, field) for field in fields]
        assert len(traits.values(operation)) >= given.count(VALUE)
        assert sum(touch.kind == "key" for touch in touches) >= given.count(KEY)
        assert touches or not any(getattr(operation, field) for field in fields & {"prefix", "prefixes", "name"})


@pytest.mark.parametrize("kind", get_args(cmd.OwnOperation))
def test_an_operation_opens_and_adds_only_what_it_declares(kind):
    """`Growth` predicts what it adds, or lists it as adding nothing. `inspect` can describe it."""
    for operation in examples(kind):
        machine = opened()
        apply_next(machine, cmd.encode(cmd.RaiseLevel(max(kind.level, 5))))
        perform(machine, cmd.OpenLease(LEASE, 1000))
        Growth(machine).plan(operation)
        do(machine, operation)
        coordination = machine.coordination
        found = {
            "lease": len(coordination.leases.open) > 1,
            "request": coordination.locks.requests_of(LEASE) or coordination.queues.requests_of(LEASE),
            "series": coordination.queues.series,
        }
        declared = {what for part in cmd.parts_of(operation) for what in part.traits.opens}
        assert {what for what in found if found[what]} <= declared
        assert not (kind in ADD_NOTHING and machine.items)
        assert described(batch(1, operation))
