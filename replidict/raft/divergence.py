"""Stops a node whose intact, committed data differs from the cluster's.

Raft rules that out, unless a member has forgotten what it acknowledged, for instance because its virtual machine was
rolled back. This node may then have the only copy of some writes. So it is not repaired, and a note keeps it from
starting again, which would let a later snapshot overwrite them.
"""

import shlex
from typing import NoReturn

from replidict.errors import StorageError
from replidict.fsm.loaded_state import LoadedState
from replidict.raft.fsm import FSM
from replidict.raft.state import RaftState
from replidict.storage.directory import leave_note


def stop_diverged(state: RaftState, finding: str) -> NoReturn:
    """Leave the note, and raise `StorageError`. `finding` says how this node differs."""
    address = state.own_address
    paths = shlex.join([str(state.directory), f"{state.directory}-restored"])
    text = (
        f"{address} has diverged: {finding}. It has stopped and serves nothing. Keep its directory, which may have the "
        f"only copy of some writes: `replidict restore {paths}` turns it into a dict that you can compare with the "
        f"cluster's. To bring this node back, start it with a new directory. If it has join=, first remove {address} "
        "from the cluster"
    )
    about_note = leave_note(state.directory, text)
    raise StorageError(f"{state.store.file.name}: {text}{about_note}")


def check_conflict(state: RaftState, index: int) -> None:
    """Stop the node if the entry at `index`, which the leader's log doesn't have, is committed."""
    if index <= state.commit_index:
        stop_diverged(
            state,
            f"the leader's log differs from entry {index} on, but this node has committed up to {state.commit_index}",
        )


def check_snapshot(state: RaftState, machine: FSM, snapshot: LoadedState) -> None:
    """Stop the node if a later snapshot doesn't continue the log that this node has applied."""
    if finding := machine.divergence_from(snapshot):
        stop_diverged(state, finding)
