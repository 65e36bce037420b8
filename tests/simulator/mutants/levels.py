"""Mutants of the feature level."""

from typing import Any

from replidict.messages.peer_messages import LinksAre
from replidict.node import feature_level
from replidict.raft.peer import Peer
from replidict.storage.schema import FileFormat
from replidict.version import THIS, Release
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import levels as level_scenarios


@mutant("feature levels", scenario=level_scenarios.a_learner_that_has_not_answered)
def wait_for_learners() -> Replacements:
    """The level is raised before a learner has reported that it knows it."""

    def raise_level(self: feature_level.FeatureLevel) -> None:
        peers = self._engine.peers
        voters = self._engine.state.members.voters
        self._engine.peers = {address: peer for address, peer in peers.items() if address in voters}
        try:
            original(self)
        finally:
            self._engine.peers = peers

    original = feature_level.FeatureLevel._raise_if_ready
    yield feature_level.FeatureLevel, "_raise_if_ready", raise_level


@mutant("feature levels", scenario=level_scenarios.the_level_rises_when_everybody_knows_it)
def a_release_that_is_not_known_is_the_first() -> Replacements:
    """A member that has not reported its release counts as if it knew the level."""

    def known(peer: Peer) -> Release:
        return THIS

    yield feature_level, "_release_of", known


@mutant("feature levels", 25)
def refuse_before_it_is_proposed() -> Replacements:
    """A command is proposed before the cluster has reached its level."""
    yield feature_level.FeatureLevel, "current", THIS.level


@mutant("feature levels", scenario=level_scenarios.an_older_release_is_put_back_too_late)
def refuse_older_releases() -> Replacements:
    """A node with an older release can connect again to members whose log it can't read."""

    def too_old(self: feature_level.FeatureLevel, address: str, release: Release) -> str | None:
        return None

    yield feature_level.FeatureLevel, "too_old", too_old


@mutant("feature levels", scenario=level_scenarios.the_next_leader_has_an_older_follower)
def part_from_older_releases() -> Replacements:
    """A node stays connected to an older release although its log now has entries that the older release can't read."""

    def stay(self: feature_level.FeatureLevel) -> None:
        pass

    yield feature_level.FeatureLevel, "_disconnect_older", stay


@mutant("feature levels", 5)
def mark_the_file() -> Replacements:
    """The entry that raises the level is written to a file without marking it, so an older release opens and misreads
    the file."""

    def follow(self: FileFormat, entries: Any) -> None:
        pass

    yield FileFormat, "upgrade_for", follow


@mutant("feature levels", scenario=level_scenarios.an_old_program_stays)
def wait_for_old_programs() -> Replacements:
    """The level is raised while a member serves a program that can't read the log from then on."""
    yield feature_level.FeatureLevel, "serve", lambda self, kind, old_programs: None


@mutant("feature levels", scenario=level_scenarios.an_old_program_is_between_two_nodes)
def let_old_programs_reconnect() -> Replacements:
    """The level is raised while an old program is looking for another node."""
    yield feature_level, "PROGRAMS_WAIT", 0.0


@mutant("feature levels", scenario=level_scenarios.a_hold_is_reported_late)
def wait_for_every_report() -> Replacements:
    """A member that has not reported yet counts as if it served no old program."""

    def on_connected(self: Peer) -> None:
        original(self)
        self.report = LinksAre(0, None, {}, {})

    original = Peer.on_connected
    yield Peer, "on_connected", on_connected


@mutant("feature levels", scenario=level_scenarios.the_last_old_member_is_removed)
def wait_for_the_programs_of_old_members() -> Replacements:
    """The level is raised as soon as the last old member is removed, although its programs have yet to move."""
    yield feature_level.FeatureLevel, "_older_than", lambda self, needed: []


@mutant("feature levels", scenario=level_scenarios.the_member_of_an_old_program_is_removed)
def wait_for_the_programs_of_removed_members() -> Replacements:
    """A member's hold ends as soon as it is removed, although its programs have yet to move."""
    yield feature_level.FeatureLevel, "_wait_for_programs_of_peers", lambda self: None
