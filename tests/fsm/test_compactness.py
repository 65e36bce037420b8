"""The state machine keeps keys and ttls once, and the size of the dict covers the memory that they take."""

import tracemalloc

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm.size.total import size_of
from replidict.fsm.values.codec import encode, encode_key
from tests.support.state_machine import apply_next, machine_after, new_state_machine, perform, reloaded


def timed(key, value=1, ttl_ms=5000, lease=None):
    """Return an operation that stores a key with a TTL."""
    return cmd.Expiring(cmd.Put(encode_key(key), encode(value)), ttl_ms, lease)


def test_a_key_is_kept_once():
    """The map, the item, the TTL record and the change events share one `str` object for a key, even after the key is
    overwritten or the state is reloaded.
    """
    machine = machine_after(timed("a key"), timed("a key", 2), cmd.Expire(encode_key("a key"), 9))
    machine.take_changes()
    for each in (machine, reloaded(machine)):
        [(key, item)] = each.items.items()
        [record] = each.coordination.leases.expiring.values()
        assert key is item.stored_key is record.key
        assert all(change.stored_key is key for piece in each.take_events() for change in piece)
        # The TTL's row is not kept as bytes.
        assert "deadline:1" in each.system_rows and "deadline:1" not in each.system_rows.encoded


@pytest.mark.parametrize("encoded", [b"\xd9\x01a", *map(encode_key, ["a", "", "é", "\ud800", "k" * 300, b"a", None])])
def test_a_key_keeps_its_encoding(encoded):
    """Rows and digests have the bytes that were sent, even if the key has a shorter encoding."""
    machine = machine_after(cmd.Put(encoded, b"1"), cmd.Put(encoded, b"2"))
    assert [row.key for row in machine.take_changes().rows] == [encoded, encoded]
    assert [item.key for item in reloaded(machine).items.values()] == [encoded]


def test_a_key_may_change_its_lease_and_keep_its_deadline():
    """A key that is rewritten with the same deadline, with and without a lease, still expires. The heap of deadlines
    then has to compare two records that differ only in their lease.
    """
    machine = machine_after(
        cmd.OpenLease(0, 9000), timed("first", ttl_ms=1), timed("k"), timed("k", lease=0), timed("k")
    )
    apply_next(machine, cmd.encode(cmd.Tick(5000)))
    assert not machine.items


def test_a_snapshot_shares_what_has_not_changed():
    """Unchanged items and ttls are in memory once while both states exist. Changed ones come from the snapshot."""
    writes = [timed("same"), timed("rewritten"), timed("retimed")]
    old = machine_after(*writes)
    leader = machine_after(*writes, timed("rewritten", 2), cmd.Expire(encode_key("retimed"), 9))
    leader.take_changes()
    new = reloaded(leader, replaces=old)
    assert (new.items, new.system_rows, new.digest()) == (leader.items, leader.system_rows, leader.digest())
    assert [key for key, item in new.items.items() if item is old.items[key]] == ["same", "retimed"]
    assert new.coordination.leases.expiring[1] is old.coordination.leases.expiring[1]


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("ttl_ms", [None, 10**9])
def test_the_size_covers_the_memory(ttl_ms):
    """The dict's keys take between 70 % and 100 % of its reported size in memory. Each key is written twice."""
    machine = new_state_machine()
    apply_next(machine, cmd.encode(cmd.RaiseLevel(6)))
    tracemalloc.start()
    try:
        for start in [*range(0, 3000, 50)] * 2:
            perform(machine, *(timed(f"{n:0100}", "v" * 10, ttl_ms) for n in range(start, start + 50)))
            # Do what a node does after each batch, which frees the pending changes.
            machine.take_changes()
            machine.take_events()
            machine.digest()
        machine.sessions.clear()
        used = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0.7 * size_of(machine) < used < size_of(machine)
