"""What a node tells its operator when it meets another history."""

from replidict.raft.roster import two_histories


def test_the_advice_for_two_histories_prevents_a_third():
    """Without `join=`, the recovered node would create another cluster if it lost its disk."""
    assert "give a recovered node join= too" in two_histories("b:1")
