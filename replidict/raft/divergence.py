"""Stops a node whose intact, committed data differs from the cluster's.

Raft rules that out, unless a member has forgotten what it acknowledged, for instance because its virtual machine was
rolled back. This node may then have the only copy of some writes. So it is not repaired, and a note keeps it from
starting again, which would let a later snapshot overwrite them.
"""

from __future__ import annotations

import shlex
from typing import NoReturn

from replidict.errors import StorageError
from replidict.fsm import term_ids
from replidict.fsm.state_machine import LoadedState
from replidict.raft.fsm import FSM
from replidict.raft.state import RaftState
from replidict.storage.directory import leave_note

FINAL_ORIGIN_LEVEL = 6
"""From this feature level on, a cluster's origin never changes. Below it, a new leader of release 0.5.0 or 0.6.0
replaces the origin if it raises the level before it has applied its predecessor's entry."""


def stop_diverged(state: RaftState, finding: str) -> NoReturn:
    """Leave the note, and raise `StorageError`. `finding` says how this node differs."""
    address = state.own_address
    paths = shlex.join([str(state.directory), f"{state.directory}-restored"])
    text = (
        f"{address} has diverged: {finding}. It has stopped and serves nothing. Keep its directory, which may have the "
        f"only copy of some writes: `replidict restore {paths}` makes a dict of it that you can compare with the "
        f"cluster's. To bring this node back, remove {address} from the cluster, then start it with a new directory "
        "and join="
    )
    about_note = leave_note(state.directory, text)
    raise StorageError(f"{state.store.file.name}: {text}{about_note}")


def check_conflict(state: RaftState, index: int) -> None:
    """Stop the node if the entry at `index`, which the leader's log doesn't have, is committed."""
    if index <= state.commit_index:
        stop_diverged(
            state,
            f"the leader's log differs from entry {index} on, which is committed here up to {state.commit_index}",
        )


def check_snapshot(state: RaftState, machine: FSM, snapshot: LoadedState) -> None:
    """Stop the node if a later snapshot doesn't continue the log that this node has applied. That can't be told if the
    snapshot is more than `term_ids.KEPT` terms ahead."""
    if _is_of_another_founding(machine, snapshot):
        stop_diverged(state, "the leader's snapshot is from a cluster that was founded anew at the same addresses")
    index = state.last_applied
    if index == 0:
        return  # this node has applied nothing
    # Two logs have the same entry at an index only if the same term, with the same id, wrote it.
    their_term_ids = term_ids.TermIds(snapshot.other_rows.get(term_ids.ROW))
    their_id = their_term_ids.at(index)
    if their_id is None:
        return  # the snapshot no longer remembers that term
    if their_id != machine.term_ids.at(index):
        stop_diverged(state, f"the leader's snapshot lacks entry {index} of the log, which is committed here")


def _is_of_another_founding(machine: FSM, snapshot: LoadedState) -> bool:
    """Whether the snapshot is certainly from another cluster, which was founded at the same addresses.

    Term ids can't show that, because a cluster's first term has none. So this compares the origins: the row
    "identity", which a leader writes when it raises the feature level.
    """
    if machine.revision == 0:
        return False  # this node has nothing to lose
    origin = machine.system_rows.encoded.get("identity")
    if origin is None or origin == snapshot.other_rows.get("identity"):
        return False
    # Below `FINAL_ORIGIN_LEVEL`, a cluster may replace its own origin when it raises its feature level.
    may_have_replaced_origin = machine.level < FINAL_ORIGIN_LEVEL and machine.level < snapshot.level
    if not may_have_replaced_origin:
        return True
    return _contradicts_data(machine, snapshot)


def _contradicts_data(machine: FSM, snapshot: LoadedState) -> bool:
    """Whether the snapshot can't be a later state of this machine. A later state has no lower revision, and agrees with
    the machine on every item that has not been written since the machine's revision."""
    if snapshot.revision < machine.revision:
        return True
    for key, item in snapshot.items.items():
        if item.revision <= machine.revision:
            own = machine.items.get(key)
            if own is None or own.revision != item.revision or own.value != item.value:
                return True
    return False
