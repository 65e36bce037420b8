"""Simulates founding: machines start empty and at once, under faults, and must never create two clusters.

The machines here have no engine, so a seed takes milliseconds and can afford faults that no cluster would survive.
`discovery` uses the same parts with the real engine.

Each machine has a *core*: addresses that are in every answer of its `discover=`. The rest of the answer is random.

Invariants:

- Overlap: if the cores of two clusters' founders share a machine that never lost its disk or shared its address, then
  one of the clusters is stillborn: it never has a majority, and all its members did lose a disk or share an address.
- Founders: there are `voter_count` of them, with different ids, and all may vote. The proposer has never asked
  to join. A node that is not one of them becomes a member only by joining.
- Two clusters: a node that has just found two clusters asks neither of them to admit it.
- Progress: after the last fault, all nodes become members, unless too many disks were lost.
"""

import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, override

from replidict.messages.discovery_messages import Founding, NodeReport, Promises
from replidict.raft.policy.founding import Ask, Join, Newcomer, Round
from replidict.storage.directory import InitialState
from replidict.storage.schema import Identity
from replidict.testing.simulator.loop import Loop, Trace, Violation
from tests.simulator.machines import Crash

TIMEOUT = 2.0
"""How long a node waits for an answer, in simulated seconds."""

ALIAS = "also-"
"""With this in front, an address leads to the same machine."""

type Admitted = Callable[[InitialState | str], None]


class Host(ABC):
    """A machine with `discover=`. It runs the rounds that `node.cluster.discovery` runs in a real node."""

    newcomer: Newcomer | None
    node_id: str
    is_running: bool

    def __init__(self, site: Site, address: str, *, voter: bool = True) -> None:
        self.site = site
        self.address = address
        self.voter = voter
        self.core = {address}
        self._life = 0

    @abstractmethod
    def report(self, founding: Founding | None) -> NodeReport:
        """Answer another node."""

    @abstractmethod
    def admit(self, joiner: Host, answer: Admitted) -> None:
        """Handle a request to join."""

    @abstractmethod
    def start(self) -> None:
        """Start the process, unless it is running."""

    @abstractmethod
    def crash(self) -> None:
        """Kill the process."""

    @abstractmethod
    def wipe(self) -> None:
        """Kill the process, and empty its directory."""

    def run(self, function: Callable[[], Any]) -> Any:
        """Run a function in the node's thread. Returns None if the process is killed meanwhile."""
        try:
            return function()
        except Crash:
            self.site.crash(self)
            return None

    def as_member(self) -> None:  # noqa: B027
        """Do what a member does from time to time."""

    def later(self, delay: float, action: Callable[[], None]) -> None:
        """Call `action` later, unless this process has ended by then."""
        life = self._life
        self.site.loop.after(delay, lambda: action() if self.is_running and self._life == life else None)

    def begin_rounds(self) -> None:
        """Call this when the process has started."""
        self._life += 1
        self.later(0.0, self._round)

    def _round(self) -> None:
        if (newcomer := self.newcomer) is None:
            self.as_member()
        else:
            steps = newcomer.round(*self.site.look_up(self))
            self.later(self.site.delay(), partial(self._advance, steps, set(), None))

    def _advance(self, steps: Round, clusters: set[str], result: Any) -> None:
        def advance() -> Ask | Join | None:
            try:
                return steps.send(result)
            except StopIteration:
                return None

        if isinstance(result, dict):
            clusters |= {each.cluster_id for each in result.values() if isinstance(each, NodeReport)} - {""}
        step = self.run(advance)
        proceed = partial(self._advance, steps, clusters)
        if isinstance(step, Ask):
            self.ask(step, proceed)
        elif isinstance(step, Join):
            if len(clusters) > 1:
                raise Violation("two clusters", f"{self.address} has found {sorted(clusters)}, and joins one")
            self.site.has_asked_to_join.add(self.node_id)
            self._call(step.address, partial(self._join, step), proceed)
        elif self.is_running:
            self.site.trace.note(self.address, "waits for", self.newcomer and self.newcomer.waiting_for)
            self.later(self.site.rng.uniform(0.1, 1.0), self._round)

    def ask(self, step: Ask, proceed: Callable[[dict[str, Any]], None]) -> None:
        """Ask several addresses at once."""
        answers: dict[str, Any] = {}

        def note(address: str, answer: Any) -> None:
            answers[address] = answer
            if len(answers) == len(step.addresses):
                proceed(dict(sorted(answers.items())))

        def report(host: Host, answer: Callable[[Any], None]) -> None:
            if (made := host.run(partial(host.report, step.founding))) is not None:
                answer(made)

        for address in step.addresses:
            self._call(address, report, partial(note, address))

    def _join(self, step: Join, member: Host, answer: Admitted) -> None:
        if member.newcomer is not None or member.report(None).cluster_id != step.cluster_id:
            answer("another node has taken its address")
        else:
            member.admit(self, answer)

    def _call(self, address: str, handle: Callable[[Host, Any], None], proceed: Callable[[Any], None]) -> None:
        """Send a request. It may arrive after its timeout, or after this process has ended."""
        site = self.site
        life = self._life
        pending = [proceed]

        def finish(answer: Any) -> None:
            if pending and self.is_running and self._life == life:
                pending.pop()(answer)

        def reply(answer: Any) -> None:
            if not site.is_blocked(address.removeprefix(ALIAS), self.address):
                site.loop.after(site.delay(), partial(finish, answer))

        def arrive() -> None:
            if not site.is_blocked(self.address, address.removeprefix(ALIAS)):
                host = site.host_at(address)
                if host is None or not host.is_running or host.address in site.uncallable:
                    reply("connection refused")
                else:
                    handle(host, reply)

        site.loop.after(site.delay(), arrive)
        site.loop.after(TIMEOUT, partial(finish, "nothing heard"))


class Site:
    """The machines, the network between them, and what `discover=` says."""

    def __init__(self, rng: random.Random, loop: Loop, trace: Trace, voter_count: int) -> None:
        self.rng = rng
        self.loop = loop
        self.trace = trace
        self.voter_count = voter_count
        self.hosts: dict[str, Host] = {}
        self.twins: dict[str, Host] = {}
        """The machines that claim the address of another one."""
        self.unstable: set[str] = set()
        """The addresses at which a disk was lost, or that two machines have shared."""
        self.faulty = True
        self.down_until: dict[Host, float] = {}
        self.blocked: set[tuple[str, str]] = set()
        self.uncallable: set[str] = set()
        """The addresses of the machines that can call others, but can't be called, as behind a firewall."""
        self.counts = Counter[str]()
        self.clusters: dict[str, InitialState] = {}
        self.entered: dict[str, dict[str, str]] = {}
        """For each cluster, the ids and addresses of the founders that have become members."""
        self.has_asked_to_join: set[str] = set()
        self._late = rng.choice((0.0, 0.03, 0.15))
        self._listed = rng.choice((0.0, 0.2, 0.9))
        self._failing = rng.choice((0.0, 0.1, 0.4))
        self._aliased = rng.choice((0.0, 0.0, 0.3))
        self._ids = 0

    def new_id(self) -> str:
        self._ids += 1
        return f"{self.rng.getrandbits(16):04x}-{self._ids}"

    # -- the network ---------------------------------------------------------------------------------------------------

    def delay(self) -> float:
        is_late = self.faulty and self.rng.random() < self._late
        return self.rng.uniform(0.0, 1.5 * TIMEOUT if is_late else 0.02)

    def is_blocked(self, sender: str, receiver: str) -> bool:
        return (sender, receiver) in self.blocked

    def host_at(self, address: str) -> Host | None:
        address = address.removeprefix(ALIAS)
        return (self.twins if address in self.twins and self.rng.random() < 0.6 else self.hosts).get(address)

    def look_up(self, host: Host) -> tuple[list[str], str]:
        """Return what `discover=` says on this machine, and why that is incomplete."""
        rng = self.rng
        if not self.faulty:
            return sorted(self.hosts.keys() - {host.address}), ""
        listed = {address for address in self.hosts if rng.random() < self._listed}
        if rng.random() < self._failing:
            return sorted(listed), "the name can't be resolved"
        listed |= host.core
        return sorted(listed | {ALIAS + address for address in sorted(listed) if rng.random() < self._aliased}), ""

    # -- faults --------------------------------------------------------------------------------------------------------

    def note(self, fault: str, who: str = "") -> None:
        self.counts[fault] += 1
        self.trace.note(who or "site", fault)

    def crash(self, host: Host) -> None:
        self.note("crashes", host.address)
        host.crash()
        self.revive(host)

    def revive(self, host: Host) -> None:
        """Start a machine soon, unless it is gone by then."""

        def start() -> None:
            if host in (self.hosts.get(host.address), self.twins.get(host.address)):
                host.start()

        self.loop.at(max(self.loop.now + 4.0 * self.rng.random() ** 3, self.down_until.get(host, 0.0)), start)

    def wipe(self, host: Host) -> None:
        self.note("wiped disks", host.address)
        self.unstable.add(host.address)
        host.wipe()
        self.revive(host)

    def duplicate(self, host: Host) -> None:
        """Start an empty machine that has the same address. Calls to that address reach either."""
        if host.address not in self.twins:
            self.note("duplicated addresses", host.address)
            self.unstable.add(host.address)
            twin = Box(self, host.address, voter=host.voter)
            self.twins[host.address] = twin
            twin.core = host.core
            twin.start()

    def partition(self, side: set[str]) -> None:
        self.note("partitions", " ".join(sorted(side)))
        links = {(one, other) for one in side for other in self.hosts.keys() - side}
        links |= {(other, one) for one, other in links} if self.rng.random() < 0.7 else set()
        self.block(sorted(links), self.rng.uniform(0.2, 6.0))

    def block(self, links: list[tuple[str, str]], seconds: float) -> None:
        self.blocked.update(links)
        self.loop.after(seconds, partial(self.blocked.difference_update, links))

    def heal(self) -> None:
        """End all faults. From now on, `discover=` lists all machines."""
        self.trace.note("site", "healed")
        self.faulty = False
        self.blocked.clear()
        while self.twins:
            self.twins.popitem()[1].crash()
        for host in self.hosts.values():
            host.start()

    def at_risk(self, host: Host) -> None:
        """Called when a node has promised, proposed or become a member: the moments at which a fault matters most."""

    # -- invariants ----------------------------------------------------------------------------------------------------

    def enters(self, host: Host, beginning: InitialState) -> None:
        """Called when a node becomes a member."""
        self.trace.note(host.address, "enters", f"{beginning.cluster_id} as {host.node_id}")
        cluster_id = beginning.cluster_id
        members = beginning.members
        if cluster_id not in self.clusters:
            self.clusters[cluster_id] = beginning
            self.entered[cluster_id] = {}
            founders = set(members.node_ids.values())
            if len(founders) != self.voter_count or not all(self.hosts[each].voter for each in members.voters):
                raise Violation("founders", f"{members}, with voter_count={self.voter_count}")
            if host.node_id in self.has_asked_to_join:
                raise Violation("founders", f"{host.address} had begun to join, and creates {cluster_id}")
        if self.clusters[cluster_id].members.node_ids.get(host.address) == host.node_id:
            self.entered[cluster_id][host.node_id] = host.address
        elif host.node_id not in self.has_asked_to_join:
            raise Violation("founders", f"{host.address} enters {cluster_id} as a founder, but is another node")
        self._check_overlap()

    def _check_overlap(self) -> None:
        known: dict[str, str] = {}
        for cluster_id, beginning in self.clusters.items():
            entered = self.entered[cluster_id].values()
            if 2 * len(entered) <= self.voter_count and self.unstable.issuperset(entered):
                continue
            cores = [self.hosts[each].core for each in beginning.members.voters if each in self.hosts]
            for address in sorted(set().union(*cores) - self.unstable):
                if known.setdefault(address, cluster_id) != cluster_id:
                    raise Violation("overlap", f"founders of {known[address]} and of {cluster_id} list {address}")


class Box(Host):
    """A machine without an engine. As a member among its kind, it admits any node while a majority of its founders is
    left."""

    def __init__(self, site: Site, address: str, *, voter: bool = True) -> None:
        super().__init__(site, address, voter=voter)
        self.wipe()

    @override
    def wipe(self) -> None:
        self.crash()
        self.node_id = self.site.new_id()
        self.promises = Promises()
        self.cluster_id = ""

    @override
    def crash(self) -> None:
        self.is_running = False
        self.newcomer = None

    @override
    def start(self) -> None:
        if self.is_running:
            return
        self.is_running = True
        if not self.cluster_id:
            self.newcomer = Newcomer(
                Identity("", self.node_id, self.address), self.promises, voter=self.voter,
                voter_count=self.site.voter_count, save=self._save, enter=self._enter, new_cluster_id=self.site.new_id,
            )  # fmt: skip
        self.begin_rounds()

    def _save(self, promises: Promises) -> None:
        self._may_crash()
        before = self.promises
        self.promises = promises
        self.site.trace.note(self.address, "stores", promises)
        if len(promises.given) > len(before.given):
            self.site.at_risk(self)
        self._may_crash()

    def _enter(self, beginning: InitialState) -> None:
        self._may_crash()
        self.cluster_id = beginning.cluster_id
        self.newcomer = None
        self.site.enters(self, beginning)
        self.site.at_risk(self)

    def _may_crash(self) -> None:
        if self.site.faulty and self.site.rng.random() < 0.03:
            raise Crash

    @override
    def report(self, founding: Founding | None) -> NodeReport:
        if self.newcomer is None:
            return NodeReport(self.node_id, self.address, self.cluster_id)
        return self.newcomer.answer(founding)

    @override
    def admit(self, joiner: Host, answer: Admitted) -> None:
        site = self.site
        left = site.entered[self.cluster_id].keys() & {host.node_id for host in site.hosts.values()}
        if isinstance(site, BoxSite) and 2 * len(left) > site.voter_count:
            answer(site.clusters[self.cluster_id]._replace(node_id=joiner.node_id))
        else:
            answer("no leader could be reached")


class BoxSite(Site):
    """A site of `Box` machines, on which faults strike at random and at the worst moments."""

    def __init__(self, seed: int) -> None:
        rng = random.Random(f"founding {seed}")
        loop = Loop()
        super().__init__(rng, loop, Trace(loop), rng.choice((1, 2, 3, 3, 3, 3, 5)))
        addresses = [f"n{number}:7000" for number in range(1, self.voter_count + rng.randint(1, 5))]
        for number, address in enumerate(addresses):
            self.hosts[address] = Box(self, address, voter=number < self.voter_count or rng.random() < 0.8)
        density = rng.choice((0.1, 0.3, 0.6, 1.0))
        for host in self.hosts.values():
            host.core |= {address for address in addresses if rng.random() < density}
        self._losses = rng.choice((0, 1, 1, 2, 4))
        self._duplicates = rng.random() < 0.4
        self._risk = rng.choice((0.0, 0.1, 0.3))

    def _strike(self, host: Host, loss: float) -> None:
        rng = self.rng
        if not self.faulty or host is not self.hosts[host.address]:
            return
        if self._losses and rng.random() < loss:
            self._losses -= 1
            (self.duplicate if self._duplicates else self.wipe)(host)
        elif rng.random() < 0.6:
            self.crash(host)
        else:
            self.partition({host.address, *(address for address in self.hosts if rng.random() < 0.3)})

    @override
    def at_risk(self, host: Host) -> None:
        is_proposer = host.newcomer is None and len(self.entered[host.report(None).cluster_id]) == 1
        if self.rng.random() < (0.7 if is_proposer else self._risk):
            self.loop.after(self.rng.choice((0.0, 0.03)), partial(self._strike, host, 0.9 if is_proposer else 0.1))

    def run(self, seconds: float = 25.0) -> None:
        """Run the seed. Raises `Violation`."""
        rng = self.rng
        hosts = list(self.hosts.values())
        spread = rng.choice((0.0, 0.0, 1.0, 10.0))
        for host in hosts:
            self.loop.after(rng.uniform(0.0, spread), host.start)
        for _ in range(rng.choice((0, 3, 10))):
            self.loop.after(rng.uniform(0.0, seconds), partial(self._strike, rng.choice(hosts), 0.2))
        self.loop.run_until(seconds)
        self.heal()
        self.loop.run_until(seconds + 30.0, lambda: all(host.newcomer is None for host in hosts))
        losses = self.counts["wiped disks"] + self.counts["duplicated addresses"]
        if len(self.clusters) > 1:
            self.counts["seeds with several clusters"] += 1
            return
        waiting = {host.address: host.newcomer.waiting_for for host in hosts if host.newcomer is not None}
        if waiting and (not losses or (losses == self.counts["wiped disks"] == 1 and self.voter_count >= 3)):
            raise Violation("progress", f"30 s after the last fault, these still wait: {waiting}")
