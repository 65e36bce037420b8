"""Real Patronis with real PostgreSQL, each with an embedded member."""

import pytest

from tests.support.patroni import machines, postgresql_programs, primary_of, wait_for
from tests.support.processes import command_lines

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        postgresql_programs() is None, reason="PostgreSQL's initdb was not found: apt-get install postgresql"
    ),
]


@pytest.mark.exhaustive
def test_a_switchover_keeps_every_row():
    """`replidict-patronictl switchover` promotes the standby, and the old primary then follows it."""
    with machines(2, secret="the secret of this test") as running:
        old = primary_of(running)
        [new] = [machine for machine in running if machine is not old]
        wait_for(lambda: old.roles().get(new.name) == "Sync Standby", "the standby has joined")
        assert old.query("CREATE TABLE orders AS SELECT 1 AS number") == []

        assert b"Successfully switched over" in old.patronictl("switchover", "--candidate", new.name, "--force")
        wait_for(new.is_primary, "the standby is promoted")
        assert new.query("INSERT INTO orders VALUES (2)") == []
        wait_for(lambda: old.query("SELECT number FROM orders ORDER BY 1") == [(1,), (2,)], "the old primary follows")
        assert not old.is_primary()


@pytest.mark.exhaustive
def test_a_lost_primary_is_replaced_and_a_primary_without_a_majority_demotes_itself():
    """With three real Patroni machines, a killed primary is replaced, and no row is lost. When a second machine is
    killed, the new primary has no majority, and becomes read-only."""
    with machines(3, secret="the secret of this test") as running:
        first = primary_of(running)
        wait_for(
            lambda: sorted(first.roles().values()) == ["Leader", "Replica", "Sync Standby"], "both replicas have joined"
        )
        assert first.query("CREATE TABLE orders AS SELECT generate_series(1, 1000) AS number") == []
        lines = command_lines()  # a process may end at any time, such as the one that has served the query
        commands = [" ".join(lines.get(process.pid, ())) for process in first.processes()]
        for part in ("replidict-patroni", "bin/postgres", "replidict/node/sharing"):
            assert any(part in command for command in commands), f"{part} must be among the killed processes"

        # Kill the primary's machine.
        first.kill()
        running = [machine for machine in running if machine is not first]
        second = primary_of(running)
        [last] = [machine for machine in running if machine is not second]
        assert second.query("INSERT INTO orders VALUES (1001)") == []
        rows = [(number,) for number in range(1, 1002)]
        assert second.query("SELECT number FROM orders ORDER BY 1") == rows
        wait_for(lambda: last.query("SELECT number FROM orders ORDER BY 1") == rows, "the replica follows")
        # patronictl also works with the configuration of the machine that is down.
        wait_for(lambda: first.roles().get(second.name) == "Leader", "patronictl lists the new primary")

        # Kill the remaining replica's machine too.
        before = len(second.log.read_text())
        last.kill()
        wait_for(lambda: second.query("SELECT pg_is_in_recovery()") == [(True,)], "the primary is read-only")
        assert "demoting self because DCS is not accessible" in second.log.read_text()[before:]
        assert second.query("INSERT INTO orders VALUES (1002)") is None
        assert second.query("SELECT number FROM orders ORDER BY 1") == rows
        assert not [each.name for each in (first, second, last) if "report it as a BUG" in each.log.read_text()]
