"""A ttl that also ends by the wall clock of the callers."""

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm.size.total import size_of
from replidict.fsm.values.codec import encode, encode_key
from tests.support.state_machine import apply_next, apply_operation, increment, machine_after, reloaded

KEY = encode_key("k")
ONE = encode(1)
ZERO = encode(0)


def dated():
    """Return a state machine with the keys "k" and "other", which end at the Unix time 1000."""
    puts = [cmd.DatedPut(cmd.Put(key, ONE), 5000, None, 1000) for key in (KEY, encode_key("other"))]
    return machine_after(cmd.Transact([], puts))


@pytest.mark.parametrize(
    ("operation", "result", "wall_ms"),
    [
        (cmd.DatedAdd(KEY, ONE, 50, 999), False, 1000),
        (cmd.DatedAdd(KEY, ONE, 50, 1000), True, 1050),
        (cmd.DatedAdd(KEY, ONE, None, 1000), True, 0),
        (cmd.DatedExpire(KEY, 50, 999), True, 1049),
        (cmd.DatedExpire(KEY, None, 999), True, 0),
        (cmd.DatedExpire(KEY, 50, 1000), False, None),
        (cmd.DatedIncrement(KEY, ONE, ZERO, 50, 999), encode(2), 1000),
        (cmd.DatedIncrement(KEY, ONE, ZERO, 50, 1000), ONE, 1050),
        (increment("k"), encode(2), 1000),
        (cmd.Expire(KEY, 50), True, 0),
        (cmd.Put(KEY, ONE), 2, 0),
    ],
)
def test_what_becomes_of_a_deadline(operation, result, wall_ms):
    """Each operation on a key with the wall-clock deadline 1000 gives this result and new deadline (0 for none, None if
    the key is gone). Another key with the same deadline is unaffected, and both survive a reload.
    """
    machine = dated()
    assert apply_operation(machine, operation) == result
    assert ("k" in machine.take_changes().retimed) == (isinstance(operation, cmd.Expire) and result)
    loaded = reloaded(machine)
    found = {key: loaded.coordination.leases.wall_deadline(item.position) for key, item in loaded.items.items()}
    assert (found.get("k"), found["other"], loaded.digest()) == (wall_ms, 1000, machine.digest())


def test_replacing_an_ended_key_obeys_the_limit():
    """In a full dict, `DatedAdd` can replace an expired key with a value of the same size, but not with
    a larger one.
    """
    machine = dated()
    apply_next(machine, cmd.encode(cmd.SetLimits({"node": size_of(machine)})))
    assert (
        apply_operation(machine, cmd.DatedAdd(KEY, encode("larger"), 50, 1000)).startswith("DictFull")
        and "k" in machine.items
    )
    assert apply_operation(machine, cmd.DatedAdd(KEY, ZERO, 50, 1000)) is True
