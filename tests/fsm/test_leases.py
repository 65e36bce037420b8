"""The table of leases: the order of a lease's keys, and the leases of access tokens."""

from replidict.fsm import commands as cmd
from replidict.fsm.access.guard import LEASES_END_WITHIN
from replidict.fsm.values.codec import encode_key
from replidict.version import LEVEL
from tests.support.state_machine import Log, apply_next, perform, reloaded
from tests.support.storage import put


def test_the_first_keys_of_a_lease_depend_only_on_the_state():
    """They are in the dict's order, whenever they joined the lease, and whatever this node has looked up before."""
    log = Log()
    perform(log.machine, cmd.OpenLease(1, 10), *(put(key, 1) for key in "abcdef"))
    leases = log.machine.coordination.leases
    perform(log.machine, *(cmd.Expiring(put(key, 1), None, 1) for key in "fbdce"))
    assert leases.keys_of(1, 2) == ["b", "c"]
    perform(log.machine, cmd.Delete(encode_key("c")))
    assert leases.keys_of(1, 2) == ["b", "d"]
    perform(log.machine, cmd.Expiring(put("a", 1), None, 1))
    assert leases.keys_of(1, 2) == ["a", "b"]
    assert leases.keys_of(1, 9) == list("abdef")


def test_only_long_leases_of_a_token_are_cut_short():
    """When a token is revoked or loses a right, no lease gets longer, and those of others stay as they are. A restart
    remembers the deadlines and the owners."""
    long = 10 * LEASES_END_WITHIN
    for ending, owner in (cmd.RevokeToken("app"), "id"), (cmd.UpdateToken("app", (), (), False, None), None):
        log = Log()
        apply_next(log.machine, cmd.encode(cmd.RaiseLevel(LEVEL)))
        log.perform(cmd.CreateToken("app", "id", b"verifier", (), ("own/",), None))
        for lease, ttl in enumerate((1000, long, long, long), 1):
            log.perform(cmd.AsToken("id", cmd.OpenLease(lease, ttl)))
        log.perform(cmd.EndLeases([4]))
        log.perform(cmd.OpenLease(4, long))
        log.perform(ending)
        for state in (log.machine.coordination, reloaded(log.machine).coordination):
            assert [*map(state.clock.leases.get, range(1, 5))] == [1000, LEASES_END_WITHIN, LEASES_END_WITHIN, long]
            assert [*map(state.leases.owner, range(1, 5))] == [owner, owner, owner, None]
