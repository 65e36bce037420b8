"""Each operation declares what it touches, opens and costs, and the declaration agrees with what it does."""

from contextlib import suppress
from typing import get_args

import pytest
from msgspec.structs import asdict, replace

from replidict.cli.log_entries import describe_command
from replidict.fsm import commands as cmd
from replidict.fsm.access.work import work_of
from replidict.fsm.queues import OtherEntries
from replidict.fsm.size.growth import ADD_NOTHING, Growth
from replidict.fsm.values.codec import encode, encode_key
from replidict.version import LEVEL
from tests.support.state_machine import apply_next, apply_operation, batch, new_state_machine, perform
from tests.support.token_holder import Generator

LEASE = 1
NAMES = "queue/", "other queue/", "stream/", "lock", "unused/"
KEYS = [*map(encode_key, ["a", "b", "unused"])]
VALUE = encode(1)


class Ordinary(Generator):
    """Makes operations with the arguments of a well-behaved program."""

    def _make(self, info, name):
        made = super()._make(info, name)
        if type(made) is bytes:
            return self.random.choice(KEYS) if name in ("key", "checks", "items") else VALUE
        return {int: self.random.choice([LEASE, 2]), str: self.random.choice(NAMES)}.get(type(made), made)


def examples(kind):
    generator = Ordinary(0, [LEASE])
    return [generator.make(kind) for _ in range(60)]


@pytest.mark.parametrize("kind", get_args(cmd.Part))
def test_an_operation_has_its_own_traits(kind):
    """Each type of operation declares its own `traits` instead of inheriting them. They account for every id, error,
    value, key and prefix in its fields.
    """
    assert "traits" in vars(kind), "see 'Adding an operation' in CONTRIBUTING.md"
    traits = kind.traits
    fields = set(kind.__struct_fields__)
    assert set(traits.uses) == fields & {"session", "lease", "leases", "request"}
    assert set(traits.opens) - {"series"} <= set(traits.uses)
    assert traits.stores_error == ("error" in fields and kind is not cmd.ImportJob)  # `Growth` counts that one's error
    for operation in examples(kind):
        touches = [*traits.touches(operation)]
        if any(touch.kind == "cluster" or touch.name == "" for touch in touches):
            continue  # no token may use it, or only one that may write everything
        given = [getattr(operation, field) for field in fields]
        assert len(traits.values(operation)) >= given.count(VALUE)
        assert sum(touch.kind == "key" for touch in touches) >= sum(map(given.count, KEYS))
        assert touches or not any(getattr(operation, field) for field in fields & {"prefix", "prefixes", "name"})


def with_something_of_each_kind():
    machine = new_state_machine()
    apply_next(machine, cmd.encode(cmd.RaiseLevel(LEVEL)))
    perform(machine, cmd.OpenLease(LEASE, 1000), cmd.Acquire("lock", 99, LEASE, False, 0, False, "", ""))
    perform(machine, *(cmd.PutJob(name, VALUE, 0, 0) for name in NAMES[:2]), cmd.Append("stream/", VALUE, None))
    perform(machine, *(cmd.Put(key, VALUE) for key in KEYS[:2]))
    return machine


def open_things(machine):
    coordination = machine.coordination
    requests = [*coordination.locks.requests_of(LEASE), *coordination.queues.requests_of(LEASE)]
    found = {"lease": coordination.leases.open, "request": requests, "series": coordination.queues.series}
    return {(what, each) for what in found for each in found[what]}


def contents(machine):
    """Return the name and the state of each key and lock."""
    coordination = machine.coordination
    jobs = coordination.queues.jobs
    deadline = coordination.leases.deadline
    keys = {
        (key, repr((item, jobs.get(item.position), deadline(item.position)))) for key, item in machine.items.items()
    }
    return keys | {(name, (*lock.holders, *lock.queue)) for name, lock in coordination.locks.by_name.items()}


@pytest.mark.parametrize("kind", get_args(cmd.OwnOperation))
def test_an_operation_does_only_what_it_declares(kind):
    """An operation opens, changes and adds only what its traits declare. `replidict inspect` can describe it, too."""
    for operation in examples(kind):
        machine = with_something_of_each_kind()
        was_open = open_things(machine)
        before = contents(machine)
        keys = len(machine.items)
        with suppress(OtherEntries):
            Growth(machine).plan(operation)
        apply_operation(machine, operation)
        parts = [*cmd.parts_of(operation)]
        for what, name in open_things(machine) - was_open:
            openers = [part for part in parts if what in part.traits.opens]
            assert any(what != "series" or name in cmd.names_touched(part, "entries") for part in openers), what
        written = tuple(touch.name for part in parts for touch in part.traits.touches(part) if touch.writes)
        if "leases" not in kind.traits.uses:  # whoever owns a lease may end its locks
            assert all(name.startswith(written) for name, _ in contents(machine) ^ before), operation
        assert kind not in ADD_NOTHING or len(machine.items) <= keys
        assert describe_command(batch(1, operation))


@pytest.mark.parametrize("kind", get_args(cmd.OwnOperation))
def test_a_long_list_counts_as_work(kind):
    """Every long list in an operation increases its `work_of`. Otherwise a token could fill one batch with a thousand
    such lists.
    """
    for operation in examples(kind)[:10]:
        for field, value in asdict(operation).items():
            if isinstance(value, list) and value and not cmd.names_touched(operation, "cluster"):
                assert work_of(replace(operation, **{field: value * 100})) >= 50, field
