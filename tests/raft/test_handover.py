"""Which voter should take over from the leader. The simulator shows the rest (`tests/simulator/test_handover.py`)."""

from hypothesis import given
from hypothesis import strategies as st

from replidict.protocol.peer_messages import Fitness
from replidict.raft.handover import Reason, choose

MEMBERS = st.lists(
    st.builds(
        Fitness,
        priority=st.integers(0, 3),
        delay=st.sampled_from([0.0, 0.0005, 0.004, 0.006, 0.012, 0.02, 0.05, 0.3]),
        willing=st.just(True),
        links=st.just(2),
        handovers=st.just(0),
    ),
    min_size=2,
    max_size=5,
).map(lambda each: {f"n{number}": fitness for number, fitness in enumerate(each)})


def successor(members, leader):
    return choose(members[leader], {address: each for address, each in members.items() if address != leader})


@given(MEMBERS)
def test_leadership_comes_to_rest(members):
    """While delays stay the same, no member gets leadership twice, even without the rests that prevent flapping. It
    ends with a tie-breaker only if all are tie-breakers."""
    led = ["n0"]
    while (chosen := successor(members, led[-1])) is not None:
        assert chosen[0] not in led
        led.append(chosen[0])
    assert members[led[-1]].priority or not any(each.priority for each in members.values())


def test_a_slow_leader_prefers_the_highest_priority_among_the_fast():
    """The tie-breaker is the fastest, and the highest priority is as slow as the leader."""
    pairs = {"leader": (1, 0.3), "tie-breaker": (0, 0.0), "slow": (9, 0.3), "fast": (1, 0.001), "better": (2, 0.002)}
    members = {name: Fitness(*pair, True, 4, 0) for name, pair in pairs.items()}
    assert successor(members, "leader") == ("better", Reason.SLOW)
