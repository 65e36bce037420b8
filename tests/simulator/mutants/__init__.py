"""Mutants: versions of the package with one safety rule removed. The simulator must detect each of them.

A mutant is a generator that yields (object, attribute, replacement). Its docstring says what goes wrong without the
rule. `without` applies the replacements for a while. `row` names the rule, or the defect of PySyncObj that the mutant
brings back, and `within` is the number of seeds in which the simulator must detect it.

These are the defects of PySyncObj 0.3.17, and what replidict has instead:

E1   A follower deletes entries that match: `Follower._match`.
E2   Acknowledgements have no term: `AppendReply.term`.
E3   A write is confirmed before it is synced to disk: `Outbox.commit_and_send`, and rule 1 of `storage.store`.
E4   A crash between writing a dump and truncating the journal loses data: both are in one file and one transaction.
E5   A snapshot is acknowledged even if it can't be loaded: `InstallSnapshot._install`.
E6   An older snapshot sets a follower back: `InstallSnapshot._already_in_log`.
E7   A command that raises is applied twice, or stops every node: rule 2 of `fsm.state_machine`.
E8   Several members can change at once, and changes are forgotten after a restart: `raft.reconfiguration`.
E9   A deposed leader considers itself the leader for 30 s: rule 6 of `raft.elections`.
E10  Some callbacks are never called: rules 2 to 5 of `local_copy.proposals`.
E11  A command may be committed although its error is `LEADER_CHANGED`: there is no such answer.
E12  Votes are counted, not voters, and a healthy leader is deposed: rules 3 to 5 of `raft.elections`.
E13  Methods are identified by their position in a list: commands have tags that never change.
E14  Without a password, data from any connection is unpickled: typed messages, and only after authentication.
E15  Reading the log copies its tail: `storage.log`.
E16  A write takes 100 ms: no write waits for a timer.
"""

from tests.simulator.mutants import (
    addresses,
    autopilot,
    connected,
    connections,
    coordination,
    digest_comparison,
    elections,
    expiry,
    history,
    large_values,
    levels,
    log,
    members,
    partial_copies,
    peer_lists,
    quotas,
    repairs,
    slow_links,
    stale_knowledge,
    state,
    watches,
)
from tests.simulator.mutants.mutant import MUTANTS, STORY_OPTIONS, Mutant, without

__all__ = [
    "MUTANTS",
    "STORY_OPTIONS",
    "Mutant",
    "addresses",
    "autopilot",
    "connected",
    "connections",
    "coordination",
    "digest_comparison",
    "elections",
    "expiry",
    "history",
    "large_values",
    "levels",
    "log",
    "members",
    "partial_copies",
    "peer_lists",
    "quotas",
    "repairs",
    "slow_links",
    "stale_knowledge",
    "state",
    "watches",
    "without",
]
