"""The part of a configuration that only a cluster with `discover` has (see `raft.policy.autopilot`)."""

from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec

type _Name = Annotated[str, msgspec.Meta(max_length=300)]
type _Count = Annotated[int, msgspec.Meta(ge=1, lt=2**62)]
_AT_MOST = msgspec.Meta(max_length=1000)

type Action = Literal["promoted", "demoted", "forgotten", "returned", "replaced", "voter_count"]


@dataclass(frozen=True)
class MemberChange:
    """A change to the members that the leader made by itself. Listed in `Status.member_changes`.

    Only a cluster whose nodes are started with `discover` makes such changes.

    Among the standbys that are up to date, the leader prefers one that has been healthy for `replace_after`, then one
    with room on its disk and connections to the voters, then the best zone, and then the highest `leader_priority`. All
    nodes without a zone count as one zone. A node with `voter=False` is never promoted: restart it without that
    argument, and call `add_peer`.

    The cluster remembers the last 256 members that it has forgotten. A member that was forgotten before those can't
    come back with its directory. To keep a forgotten member out, call `remove_peer` with its address.

    A member that is down while another takes over its address is listed as `unknown-ID.invalid:PORT`, which
    `remove_peer` accepts. If all members are restarted without `discover`, automatic changes end, and all standbys
    become voters.
    """

    index: int
    """The index of the log entry that made the change."""

    at: float
    """When the change was made, in seconds since the epoch, by the clock of the leader's machine."""

    action: Action
    """What happened. A member is `"promoted"` to a voter, `"demoted"` to a standby, `"forgotten"` after a long silence,
    `"returned"` after it was forgotten, or `"replaced"` by a node with an empty directory. `"voter_count"` means that
    the number of voters that the cluster wants has changed."""

    address: str | None
    """The address of the member, or None if the action is `"voter_count"`."""

    reason: str
    """A sentence that says what happened, and why."""


class Forgotten(msgspec.Struct, frozen=True, array_like=True):
    """A member that was removed because it was silent, and that may come back."""

    address: _Name
    node_id: _Name
    reader: bool
    """Whether it must never get a vote."""


class AutopilotState(msgspec.Struct, frozen=True, array_like=True):
    """The part of a configuration that exists only in a cluster that uses `discover`."""

    voter_count: _Count
    """How many voters the cluster wants."""
    discovering: Annotated[dict[_Name, _Count], _AT_MOST] = {}
    """The members that were started with `discover`, and the `voter_count` that each of them was given."""
    forgotten: Annotated[list[Forgotten], _AT_MOST] = []
    """Oldest first. None of these addresses is a member's."""
    changes: Annotated[list[MemberChange], _AT_MOST] = []
    """The most recent automatic changes, oldest first."""

    def find_forgotten(self, node_id: str) -> Forgotten | None:
        """Return the record of the node with this id, or None unless that node was forgotten."""
        return next((each for each in self.forgotten if each.node_id == node_id), None)

    def with_member(self, address: str, voter_count: int) -> AutopilotState:
        """Return the state with a member that was given this `voter_count`, which is 0 without `discover`."""
        state = self.without(address)
        if not voter_count:
            return state
        return msgspec.structs.replace(state, discovering={**state.discovering, address: voter_count})

    def without(self, address: str) -> AutopilotState:
        """Return the state without any record of the node at this address, so that the node can't come back."""
        return msgspec.structs.replace(
            self,
            discovering={other: count for other, count in self.discovering.items() if other != address},
            forgotten=[each for each in self.forgotten if each.address != address],
        )
