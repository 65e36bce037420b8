"""Does for simulated machines what the thread of `node.cluster.discovery` does for a real node."""

import random
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, override

from replidict.messages.client_messages import DiscoverRequest
from replidict.messages.discovery_messages import Founding, NodeReport, Promises
from replidict.messages.peer_messages import AddMember, Lineage, MembersAre
from replidict.node.cluster import discovery, peer_lists
from replidict.raft.policy.founding import Join
from replidict.storage.directory import InitialState, without_cluster
from replidict.storage.store import Store
from replidict.testing.simulator.machine import Disk
from tests.simulator.founding import Admitted, Host, Site
from tests.simulator.machines import Crash, Machine, World


class MachineHost(Host):
    """A machine of the simulator, with a real node."""

    def __init__(self, site: Site, machine: Machine) -> None:
        super().__init__(site, machine.address, voter=machine.voter)
        self.machine = machine
        machine.on_start.append(self.begin_rounds)

    @property
    def newcomer(self):
        return self.machine.node and self.machine.node.newcomer

    @property
    def node_id(self):
        return self.machine.disk.node_id

    @property
    def is_running(self):
        return self.machine.alive

    @override
    def start(self) -> None:
        if not self.machine.alive and not self.machine.removed:
            self.machine.start()

    @override
    def crash(self) -> None:
        self.machine.crash(silently=self.site.rng.random() < 0.3)

    @override
    def wipe(self) -> None:
        self.crash()
        self.machine.replace_disk(without_cluster(self.site.new_id(), Promises()))

    @override
    def run(self, function: Callable[[], Any]) -> Any:
        node = self.machine.node
        newcomer = self.newcomer
        before = newcomer and newcomer.report().promises
        result = super().run(function)
        self.machine.end_step()
        if newcomer and self.machine.node is node:
            self.machine.wake()
            if self.newcomer is None or newcomer.report().promises != before:
                self.site.at_risk(self)
        return result

    @override
    def report(self, founding: Founding | None) -> NodeReport:
        return discovery.answer_to(DiscoverRequest(1, 0.0, founding), self.machine.node).report

    @override
    def admit(self, joiner: Host, answer: Admitted) -> None:
        """As `ClusterAdmin.admit` does."""
        node = self.machine.node
        change = self.request_of(joiner)

        def on_verdict(verdict: str, why: str) -> None:
            self.later(0.3, finish) if verdict == "done" else answer(why)

        def finish() -> None:
            members = node.engine.state.committed_members
            if members.node_ids.get(joiner.address) == change.node_id:
                cluster_id = node.store.member.identity.cluster_id
                awaits_voters = node.engine.state.voters_needed > 0
                answer(InitialState(cluster_id, change.node_id, members.stored(), awaits_voters=awaits_voters))

        node.call(lambda: node.engine.reconfiguration.ask(change, on_verdict))

    def request_of(self, joiner: Host) -> AddMember:
        """Return the change for which a node asks."""
        return AddMember(joiner.address, joiner.voter, joiner.node_id, self.site.voter_count)


class Volume(NamedTuple):
    """A node's directory: its database, and its other files."""

    disk: Disk
    path: Path


class PeerHost(MachineHost):
    """A machine with `peers=`. It keeps the directories that it has had, so that one of them can return."""

    site: PeerSite

    def __init__(self, site: PeerSite, machine: Machine) -> None:
        super().__init__(site, machine)
        self.volumes = [Volume(machine.disk, machine.directory)]

    @override
    def start(self) -> None:
        """Start the node as `node.lifecycle.node_runner` does."""
        if self.machine.peers and not self.is_running:
            with closing(self.machine.disk.connect()) as connection:
                store = Store(connection, self.machine.disk.uri, log_retain=0)
                node_id = store.member.identity.node_id  # it stays, because the checks go by ids
                try:
                    peer_lists.take_correction(store, self.address, node_id)
                except Crash:
                    self.site.revive(self)
                    return
        super().start()

    @override
    def wipe(self) -> None:
        self.crash()
        self.mount(self.new_volume(without_cluster(self.site.new_id(), Promises())))

    def new_volume(self, beginning: InitialState) -> Volume:
        """Return a new directory, without mounting it."""
        path = self.machine.directory.with_name(f"{self.machine.name}-{beginning.node_id}")
        path.mkdir()
        self.volumes.append(Volume(self.machine._new_disk(beginning), path))
        return self.volumes[-1]

    def copy_volume(self) -> Volume:
        """Return a copy of the mounted directory, without mounting it. The copy has had its first start, at which it
        may have got an id of its own."""
        volume = self.new_volume(without_cluster(self.site.new_id(), Promises()))
        self.machine.disk._anchor.backup(volume.disk._anchor)
        with closing(volume.disk.connect()) as connection:
            store = Store(connection, volume.disk.uri, log_retain=0)
            peer_lists.take_correction(store, self.address, volume.disk.node_id)
            volume.disk.node_id = store.member.identity.node_id
        return volume

    def forget_volumes(self) -> None:
        """Give the machine an empty directory, as if it had never had another."""
        self.wipe()
        self.volumes.pop(0).disk.destroy()

    def mount(self, volume: Volume) -> None:
        """Kill the process, and give the machine one of its directories."""
        self.machine.crash()
        self.site.trace.note(self.address, "mounts", volume.disk.node_id)
        self.machine.disk, self.machine.directory = volume
        self.machine.removed = False

    @override
    def request_of(self, joiner: Host) -> AddMember:
        return AddMember(joiner.address, True, joiner.node_id, in_place=True)

    @override
    def as_member(self) -> None:
        """As `Discovery._keep_place` does."""
        if self.machine.peers and discovery.needs_current_members(self.machine.node.engine):
            for address in sorted(set(self.machine.peers) - {self.address}):
                self._call(address, self._tell_members, partial(self._learn_members, address))
        self.later(1.0, self.as_member)

    def _tell_members(self, other: PeerHost, answer: Callable[[Any], None]) -> None:
        engine = other.machine.node.engine
        if other.newcomer is None:
            answer((engine.store.member.identity.cluster_id, engine.members_are(), engine.lineage()))

    def _learn_members(self, address: str, answer: tuple[str, MembersAre, Lineage] | str) -> None:
        node = self.machine.node
        if isinstance(answer, str):
            return
        cluster_id, members, lineage = answer
        if cluster_id == node.store.member.identity.cluster_id:
            node.call(partial(node.engine.on_non_member, members, lineage))
            if node.engine.state.is_displaced:
                self._call(address, partial(self._join, Join(address, cluster_id)), lambda answer: None)


class PeerSite(Site):
    """Gives all machines of a simulation the same `peers=`. Their calls suffer the faults of its network."""

    hosts: dict[str, PeerHost]

    def __init__(self, world: World) -> None:
        super().__init__(random.Random(f"peers {world.seed}"), world.loop, world.trace, len(world.machines))
        self.world = world
        self.faulty = False
        self.hosts = {address: PeerHost(self, machine) for address, machine in world.machines.items()}
        for machine in world.machines.values():
            machine.peers = sorted(world.machines)

    @override
    def look_up(self, host: PeerHost) -> tuple[list[str], str]:
        return host.machine.peers, ""

    @override
    def is_blocked(self, sender: str, receiver: str) -> bool:
        return bool(self.world.network.blocked[sender, receiver])

    @override
    def block(self, links: list[tuple[str, str]], seconds: float) -> None:
        self.world.network.block(links)
        self.loop.after(seconds, partial(self.world.network.unblock, links))

    def close(self) -> None:
        """Free the directories that are not mounted."""
        for host in self.hosts.values():
            for volume in host.volumes:
                if volume.disk is not host.machine.disk:
                    volume.disk.destroy()
