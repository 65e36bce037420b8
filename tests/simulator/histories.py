"""Tries every order in which founders with `peers=` are started, stopped, wiped and given an old directory back.

    python -m tests.simulator.histories               run all searches
    python -m tests.simulator.histories "ab Ac bc"    tell one story

A step names the nodes that run next, and the others are killed. `a` keeps running or is started, `A` is started with an
empty directory, `a*` with its previous one, and `a=` with a copy that was taken when it last waited for a cluster. The
nodes settle, and each one that has a leader writes a key and makes a linearizable read. A step may end with an event:

    :a   a is cut off from the others      :+   the leader adds a read replica
    :ab  the link between a and b is cut   :-   the leader removes a founder that is down
    :s   all nodes compact their logs, so that whoever lacks entries needs a snapshot
    :!a  a can call the others, but they can't ask it for its cluster

Some searches begin with a directory that was just restored on `a`, and also let a minority of the nodes run.

A story is not continued if it has failed, or if another one has led to the same situation, apart from the nodes' names.
It also ends once every mounted directory lacks the data, because then no node can know that there was a cluster.

Releases before 2.0 made every empty directory a founder at once, so two histories could arise. They must still never
mix, so some searches create the first directories, or all of them, as those releases did.
"""

import argparse
import itertools
import logging
import random
import re
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal, NamedTuple

from replidict.local_copy.reads import Read
from replidict.messages.discovery_messages import Promises
from replidict.messages.peer_messages import AddMember, RemoveMember
from replidict.options import Options
from replidict.storage.directory import InitialState, without_cluster
from replidict.storage.schema import Members
from replidict.testing.simulator.loop import Violation
from tests.simulator.damaged_machine import compact
from tests.simulator.hosts import PeerHost, PeerSite, Volume
from tests.simulator.machines import World
from tests.simulator.scenarios.basics import put
from tests.simulator.scenarios.members import request_change
from tests.support.storage import all_entries

INVARIANTS = {
    "second cluster": "a second cluster or history has begun, although a listed node has the data",
    "left out": "a majority of the voters runs, and a node at a member's address can't write or has no vote",
    "returned": "a node that was removed is a member again",
    "mixed": "a node has an acknowledged write, but not the writes that came before it",
    "erased": "a directory has lost an acknowledged write",
    "stale": "a linearizable read lacks a write that has just been acknowledged",
    "stopped": "a member has stopped for good, although its directory is intact",
    "serves": "a founder writes or reads, although it has met one with an acknowledged write that it lacks",
    "harmed": "there is only one history, and a majority of founders that were never wiped can't write",
    "stuck": "a majority that has written before can't write, although the other directories are empty or replaced",
    "unreached": "a node has created a cluster, although the others can't call it",
    "copy": "a copy of a waiting node's directory has become the same member as the original",
    "alone": "a restored cluster has acknowledged a write, although a majority of the listed nodes has never voted",
    "silent": "two nodes with different histories have met, and one of them has no status().other_cluster",
}

OPTIONS = Options(snapshot_retain=0, election_timeout=1.0, heartbeat=0.3)

SETTLE = 12.0
"""Longer than an election and the replacement of two nodes, in simulated seconds."""

type Keys = tuple[str, ...]
"""Acknowledged keys, in the order in which they were written."""


class Search(NamedTuple):
    """The limits of a search. `wipes`, `remounts`, `copies` and `events` are for a whole story."""

    founders: int = 3
    steps: int = 4
    wipes: int = 2
    remounts: int = 1
    events: int = 0
    seed: int = 0
    old_directories: Literal["none", "first", "all"] = "none"
    """Which directories a release before 2.0 has created. With "first", the nodes are upgraded after the first step."""
    copies: int = 0
    """With copies, the only event is that a node can't be called."""
    is_restored: bool = False


SEARCHES = [
    Search(steps=3, remounts=0, events=1),
    *(Search(founders=5, steps=3, remounts=0, seed=seed) for seed in range(3)),
    *(Search(wipes=1, remounts=0, events=1, seed=seed) for seed in range(3)),
    *(Search(seed=seed) for seed in range(3)),
    Search(wipes=3, remounts=2),
    *(Search(wipes=0, remounts=0, copies=1, events=1, seed=seed) for seed in range(3)),
    Search(wipes=1, remounts=0, is_restored=True),
    Search(steps=3, wipes=0, remounts=0, copies=1, events=1, is_restored=True),
    Search(founders=5, steps=3, wipes=0, remounts=0, is_restored=True),
    Search(old_directories="first"),
    Search(steps=3, events=1, old_directories="first"),
    Search(old_directories="all"),
    Search(steps=3, remounts=0, events=1, old_directories="all"),
]


@dataclass(eq=False)
class Directory:
    """What was last seen in one directory of a founder."""

    name: str
    volume: Volume
    is_used: bool = False
    cluster_id: str = ""
    voters: dict[str, str | None] = field(default_factory=dict)  # their ids, by address
    members: frozenset[str] = frozenset()
    keys: Keys = ()
    committed: dict[int, tuple[int, bytes]] = field(default_factory=dict)  # the term and the command, by index
    known_ids: frozenset[str] = frozenset()
    position: tuple[int, int] = (0, 0)
    details: tuple[object, ...] = ()


def is_prefix(one: Keys, other: Keys) -> bool:
    return other[: len(one)] == one


def have_forked(one: Directory, other: Directory) -> bool:
    """Whether they have different writes. A majority that is gone before anybody writes has forked the log, too."""
    if any(other.committed.get(index, entry) != entry for index, entry in one.committed.items()):
        return True
    return not is_prefix(one.keys, other.keys) and not is_prefix(other.keys, one.keys)


class Story:
    """Founders, all directories that they have had, and the writes that were acknowledged."""

    def __init__(self, search: Search, directory: Path) -> None:
        self.search = search
        self.names = "abcde"[: search.founders]
        hosts = random.Random(search.seed).sample(self.names, len(self.names))  # their order decides who dials
        self.addresses = [f"{host}-{name}:1" for host, name in zip(hosts, self.names, strict=True)]
        self.world = World(search.seed, self.addresses, OPTIONS, directory, keep_trace=1, shows_messages=False)
        self.machines = dict(zip(self.names, self.world.machines.values(), strict=True))
        self.site = PeerSite(self.world)
        self.hosts = dict(zip(self.names, self.site.hosts.values(), strict=True))
        for host in self.hosts.values():
            host.machine.differs = True  # it may stop itself, which `_broken` reports
            if search.old_directories == "none":
                host.forget_volumes()
            else:
                host.machine.peers = []
        if search.is_restored:
            self._restore(self.hosts["a"])
        self.directories = {name: [Directory(name, host.volumes[0])] for name, host in self.hosts.items()}
        """The last of each list is mounted."""
        self.has_ended = False
        self.told: list[str] = []
        self._acknowledged: dict[str, Keys] = {}  # for each key, all keys up to it
        self._numbers = itertools.count()
        self._removed: set[str] = set()
        self._cut: list[tuple[str, str]] = []
        self._met: set[tuple[Directory, Directory]] = set()  # the pairs that have met after they had forked
        self._teams: list[set[Directory]] = []  # those that have written in one step
        self._gone: set[str] = set()  # the addresses whose removal was committed
        self._copies: dict[str, Volume] = {}  # of each node, from the last step at whose end it was waiting
        self._awaits_voters = search.is_restored  # whether a majority has yet to vote

    def _restore(self, host: PeerHost) -> None:
        node_id = self.world.new_identity()
        members = Members(0, [host.address], [], {host.address: node_id})
        host.mount(host.new_volume(InitialState("restored", node_id, members)))
        host.volumes.pop(0).disk.destroy()

    def _running(self) -> str:
        return "".join(name for name in self.names if self.machines[name].node)

    def _mounted(self, names: str) -> list[Directory]:
        return [self.directories[name][-1] for name in names]

    def _every(self) -> list[Directory]:
        return list(itertools.chain(*self.directories.values()))

    def _is_upgraded(self) -> bool:
        """Whether the nodes that start in this step behave as those of 2.0."""
        return self.search.old_directories == "none" or (self.search.old_directories == "first" and len(self.told) > 1)

    def _has_lost_all_data(self) -> bool:
        has_data = {each for each in self._every() if each.keys or each.cluster_id == "restored"}
        return self._is_upgraded() and bool(has_data) and has_data.isdisjoint(self._mounted(self.names))

    def _wait(self, seconds: float, until: Callable[[], bool] | None = None) -> None:
        self.world.loop.run_until(self.world.loop.now + seconds, until)

    # -- steps --------------------------------------------------------------------------------------------------------

    def take(self, step: str) -> None:
        """Take a step. Raises `Violation`."""
        self.told.append(step)
        nodes, _, event = step.partition(":")
        self._partition(event if set(event) <= set(self.names) else "")
        self.site.uncallable = {self.machines[event[1]].address} if event.startswith("!") else set()
        had_cluster = self.search.is_restored or any(each.cluster_id for each in self._every())
        self._start_only(nodes)
        started = self._running()
        self.has_ended = self._has_lost_all_data()
        if self.has_ended:
            return
        self._wait(0.05)
        self._wait(SETTLE, self._is_settled)
        writers = "".join(name for name in started if self._write(name))
        reads = {name: keys for name in started if (keys := self._read(name)) is not None}
        self._administer(event)
        broken = [*self._broken(started, writers, reads), *self._check_beginning(had_cluster, writers)]
        if broken:
            raise Violation(broken[0], f'after "{" ".join(self.told)}", {INVARIANTS[broken[0]]}')
        if self.search.copies:
            self._copies |= {name: host.copy_volume() for name, host in self.hosts.items() if host.newcomer}

    def _partition(self, names: str) -> None:
        self.world.network.unblock(self._cut)
        links = itertools.permutations(self.names, 2)
        cut = [link for link in links if names and set(names) <= set(link)]
        self._cut = [(self.machines[one].address, self.machines[other].address) for one, other in cut]
        self.world.network.block(self._cut)

    def _can_meet(self, one: str, other: str) -> bool:
        return (self.machines[one].address, self.machines[other].address) not in self._cut

    def _start_only(self, nodes: str) -> None:
        words = {word[0].lower(): word for word in re.findall(r"\w[*=]?", nodes)}
        for name, machine in self.machines.items():
            if words.get(name) != name:
                machine.crash()
        for name, word in words.items():
            host = self.hosts[name]
            directories = self.directories[name]
            if word.endswith("*"):
                directories.append(directories.pop(-2))
            elif word.endswith("="):
                directories.append(Directory(name, self._copies.pop(name)))
            elif word.isupper():
                directories.append(Directory(name, host.new_volume(self._empty_directory())))
            if not host.is_running:
                directories[-1].is_used = True
                host.mount(directories[-1].volume)
                host.machine.peers = sorted(self.addresses) if self._is_upgraded() else []
                host.start()

    def _empty_directory(self) -> InitialState:
        if self._is_upgraded():
            return without_cluster(self.world.new_identity(), Promises())
        return self.world.founding(self.addresses)

    def _is_settled(self) -> bool:
        """Whether all running nodes are connected to each other, follow a leader, and vote."""
        states = [machine.node.engine.state for machine in self.machines.values() if machine.node]
        if self._cut or not all(state.leader for state in states) or not any(state.is_leader for state in states):
            return False
        if not all(state.votes_in(state.committed_members) for state in states):
            return False
        return all(sum(peer.connected for peer in state.peers.values()) == len(states) - 1 for state in states)

    def _has_leader(self, name: str) -> bool:
        node = self.machines[name].node
        return node is not None and node.engine.state.leader is not None

    def _write(self, name: str) -> bool:
        """Write a new key on a node. Returns whether that was acknowledged."""
        if not self._has_leader(name):
            return False
        key = f"<{name}{next(self._numbers)}>"
        node = self.machines[name].node
        write = put(self.machines[name], 0, key=key)
        self._wait(2.0, lambda: write.answered)
        if key not in node.machine.items:
            return False
        self._acknowledged[key] = ()
        self._acknowledged[key] = self._applied(name)
        return True

    def _read(self, name: str) -> Keys | None:
        """Return what a linearizable read on a node sees, or None if it fails."""
        if not self._has_leader(name):
            return None
        read = Read(lambda: None)
        self.machines[name].node.reads.submit(read)
        self._wait(2.0, lambda: read.answered)
        return self._applied(name) if read.answered and read.error is None else None

    def _applied(self, name: str) -> Keys:
        items = self.machines[name].node.machine.items
        return tuple(sorted(items.keys() & self._acknowledged.keys(), key=lambda key: items[key].revision))

    def _stored(self, name: str) -> Keys:
        engine = self.machines[name].node.engine
        entries = engine.log.entries_from(engine.state.last_applied + 1, sys.maxsize)
        logged = re.findall(r"<\w\d+>", "".join(entry.command.decode("latin-1") for entry in entries))
        return (*self._applied(name), *(key for key in logged if key in self._acknowledged))

    def _administer(self, event: str) -> None:
        running = [self.machines[name] for name in self._running()]
        leader = next((machine for machine in running if machine.node.engine.state.is_leader), None)
        down = [name for name in self.names if name not in self._running()]
        if event == "s":
            for machine in running:
                compact(machine)
        elif event == "+" and leader is not None:
            request_change(leader, AddMember("replica:1", voter=False))
        elif event == "-" and leader is not None:
            self._removed.add(down[0])
            request_change(leader, RemoveMember(self.machines[down[0]].address))
        self._wait(0.5 if event else 0.05)

    # -- invariants ---------------------------------------------------------------------------------------------------

    def _broken(self, started: str, writers: str, reads: dict[str, Keys]) -> Iterator[str]:
        running = self._running()
        if set(started) - set(running) - self._removed:
            yield "stopped"
        for directory in self._mounted(running):
            yield from self._inspect(directory)
        latest = self._acknowledged[[*self._acknowledged][-1]] if writers else ()
        if not all(is_prefix(latest, keys) for keys in reads.values()):
            yield "stale"
        yield from self._check_meetings(running, {*writers, *reads})
        if self.search.old_directories != "all":
            yield from self._check_one_cluster(running, writers)
        elif not self._cut:
            yield from self._check_progress(running, writers)
        self._teams.append(set(self._mounted(writers)))

    def _check_beginning(self, had_cluster: bool, writers: str) -> Iterator[str]:
        members = [each for each in self._every() if each.cluster_id]
        if members and self.site.uncallable and not had_cluster:
            yield "unreached"
        if len({each.volume.disk.node_id for each in members}) < len(members):
            yield "copy"
        if writers and self._awaits_voters:
            yield "alone"

    def _inspect(self, directory: Directory) -> Iterator[str]:
        keys = self._stored(directory.name)
        if set(directory.keys) - set(keys):
            yield "erased"
        if any(self._acknowledged[key] != keys[:end] for end, key in enumerate(keys, 1)):
            yield "mixed"
        engine = self.machines[directory.name].node.engine
        log = engine.log
        members = engine.state.members
        directory.keys = keys
        directory.cluster_id = engine.store.member.identity.cluster_id
        directory.voters = {address: engine.state.node_id_of(address) for address in members.voters}
        directory.members = members.all
        if 2 * len(members.voters) > len(self.names):
            self._awaits_voters = False
        if directory.cluster_id:
            self._gone |= set(self.addresses) - engine.state.committed_members.all
        for entry in all_entries(log):
            if entry.index <= engine.state.commit_index:  # two histories may have the same terms
                directory.committed[entry.index] = entry.term, entry.command
        directory.known_ids = frozenset({*engine.store.member.pins.node_ids.values(), *members.node_ids.values()})
        directory.position = log.last_term, log.last_index
        directory.details = len(engine.roster.witnesses), len(members.all), len(members.voters), log.start.index > 0

    def _check_one_cluster(self, running: str, writers: str) -> Iterator[str]:
        every = self._every()
        if len({each.cluster_id for each in every} - {""}) > 1:
            yield "second cluster"
        if any(have_forked(*pair) for pair in itertools.combinations(every, 2)):
            yield "second cluster"
        latest = max(every, key=lambda each: each.position)
        if self._gone & latest.members:
            yield "returned"
        present = {self.machines[name].address: name for name in running}
        voters = [address for address in present if self._is_voter(present[address], latest)]
        can_create = running == self.names and not any(each.cluster_id for each in every)
        has_majority = 2 * len(voters) > len(latest.voters)
        if self._awaits_voters:
            has_majority = has_majority and 2 * len(running) > len(self.names)
        if not self._cut and not self.site.uncallable and (can_create or has_majority):
            expected = {name for address, name in present.items() if can_create or address in latest.members}
            if not all(name in writers and self._is_voter(name, latest) for name in expected):
                yield "left out"

    def _is_voter(self, name: str, latest: Directory) -> bool:
        """Whether the mounted directory of this node votes in the configuration of the most advanced one."""
        machine = self.machines[name]
        if not self.directories[name][-1].cluster_id or machine.address not in latest.voters:
            return False
        return latest.voters[machine.address] in (None, machine.disk.node_id)

    def _check_meetings(self, running: str, serving: set[str]) -> Iterator[str]:
        for one, other in itertools.permutations(self._mounted(running), 2):
            are_members = not self._removed & {one.name, other.name}
            if are_members and have_forked(one, other) and self._can_meet(one.name, other.name):
                self._met.add((one, other))
                if not self.machines[one.name].node.status().other_cluster:
                    yield "silent"
        mounted = self._mounted(self.names)
        for one, other in self._met:
            is_serving = one in mounted and one.name in serving
            must_stand_aside = other in mounted and self._is_wiped_for(other, one)
            if is_serving and must_stand_aside and not self._is_wiped_for(one, other):
                yield "serves"

    def _is_wiped_for(self, judge: Directory, judged: Directory) -> bool:
        """Whether the history of `judge` has had another directory at the address of `judged`."""
        others = [each for each in self.directories[judged.name] if each is not judged and each.keys]
        return any(not have_forked(each, judge) for each in others)

    def _check_progress(self, running: str, writers: str) -> Iterator[str]:
        voters = set(self.names) - self._removed
        if not any(have_forked(*pair) for pair in itertools.combinations(self._every(), 2)):
            intact = {name for name in voters & set(running) if len(self.directories[name]) == 1}
            if 2 * len(intact) > len(voters) and not intact <= set(writers):
                yield "harmed"
        can_write = running == self.names and not self._removed and any(map(self._is_unopposed, self._teams))
        if can_write and not writers:
            yield "stuck"

    def _is_unopposed(self, team: set[Directory]) -> bool:
        """Whether a majority of the mounted directories is of this team, and the others are empty or were replaced."""
        mounted = set(self._mounted(self.names))
        members = team & mounted
        if 2 * len(members) < len(mounted) or any(have_forked(*pair) for pair in itertools.combinations(members, 2)):
            return False
        others = [each for each in mounted - team if each.position[1]]
        return all(self._is_wiped_for(member, other) for member in members for other in others)

    # -- searching ----------------------------------------------------------------------------------------------------

    def next_steps(self) -> list[str]:
        """Return the steps that the search allows now. Of those that differ only by the names, one is enough."""
        situations = self._situations()
        least = min(situations.values())
        orders = [order for order, situation in situations.items() if situation == least]
        steps = {}
        for words in itertools.product(*map(self._words, self.names)):
            running = [name for name, word in zip(self.names, words, strict=True) if word]
            for event in self._events(running):
                step = "".join(words) + event
                if self._is_allowed(step, running):
                    shape = min(self._renamed(words, event, order) for order in orders)
                    steps.setdefault(shape, step)
        return list(steps.values())

    def _words(self, name: str) -> list[str]:
        directories = self.directories[name]
        words = [name, ""]
        if directories[-1].is_used:
            words.append(name.upper())
        if len(directories) > 1:
            words.append(f"{name}*")
        if name in self._copies:
            words.append(f"{name}=")
        return words

    def _events(self, running: list[str]) -> list[str]:
        if self.search.copies:
            return ["", *(f":!{name}" for name in running)]
        if len(running) < len(self.names):
            return ["", ":s", ":+", ":-"]
        links = [f":{one}{other}" for one, other in itertools.combinations(running, 2)]
        return ["", ":s", ":+", *(f":{name}" for name in running), *links]

    def _is_allowed(self, step: str, running: list[str]) -> bool:
        search = self.search
        story = "".join([*self.told, step])
        has_few_faults = sum(map(str.isupper, story)) <= search.wipes and story.count("*") <= search.remounts
        has_few_events = story.count(":") <= search.events and story.count("=") <= search.copies
        changes_something = step != self._running() or bool(self._cut or self.site.uncallable)
        has_enough_nodes = 2 * len(running) > len(self.names) or (self._awaits_voters and "a" in running)
        return has_few_faults and has_few_events and changes_something and has_enough_nodes

    def _renamed(self, words: tuple[str, ...], event: str, order: str) -> str:
        names = str.maketrans(order + order.upper(), self.names + self.names.upper())
        return repr((sorted(word.translate(names) for word in words), sorted(event.translate(names))))

    def situation(self) -> str:
        """Describe all that may matter for the future, apart from the nodes' names and the sizes of terms and logs."""
        story = "".join(self.told)
        return repr((story.count("*"), story.count("="), story.count(":"), min(self._situations().values())))

    def _situations(self) -> dict[str, str]:
        return {"".join(order): self._described(order) for order in itertools.permutations(self.names)}

    def _described(self, order: tuple[str, ...]) -> str:
        running = self._running()
        every = [each for name in order for each in self.directories[name]]
        pairs = list(itertools.product(every, repeat=2))
        return repr((
            [(name in running, name in self._removed, len(self.directories[name])) for name in order],
            [(name in self._copies, self.machines[name].address in self.site.uncallable) for name in order],
            [self._awaits_voters, self.search.is_restored and order.index("a")],
            [self._can_meet(one, other) for one, other in itertools.combinations(order, 2)],
            [(each.is_used, bool(each.cluster_id), bool(each.keys), each.details) for each in every],
            [(other.volume.disk.node_id in one.known_ids, is_prefix(one.keys, other.keys)) for one, other in pairs],
            [one.position < other.position for one, other in pairs if have_forked(one, other)],
        ))  # fmt: skip

    def destroy(self) -> None:
        self.world.destroy()
        self.site.close()


@contextmanager
def story_after(steps: str, search: Search) -> Iterator[Story]:
    """Yield the story after these steps. Raises `Violation`."""
    with TemporaryDirectory() as directory:
        story = Story(search, Path(directory))
        try:
            for step in steps.split():
                story.take(step)
            yield story
        finally:
            story.destroy()


def run_search(search: Search) -> tuple[int, list[str]]:
    """Search breadth first. Returns the number of stories, and the failures."""
    with story_after("", search) as story:
        pending = story.next_steps()
    seen = set()
    failures = []
    for steps in pending:  # this list grows
        try:
            with story_after(steps, search) as story:
                may_go_on = len(story.told) < search.steps and not story.has_ended
                if may_go_on and (situation := story.situation()) not in seen:
                    seen.add(situation)
                    pending += [f"{steps} {step}" for step in story.next_steps()]
        except Violation as violation:
            failures.append(str(violation) if violation.invariant in INVARIANTS else f'"{steps}": {violation}')
    return len(pending), failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("story", nargs="?")
    parser.add_argument("--founders", type=int, default=3, help="of the story")
    parser.add_argument("--seed", type=int, default=0, help="of the story")
    parser.add_argument("--old-directories", choices=["none", "first", "all"], default="none", help="of the story")
    parser.add_argument("--restored", action="store_true", help="begin the story with a restored node")
    arguments = parser.parse_args()
    logging.disable(logging.CRITICAL)
    if arguments.story:
        search = Search(arguments.founders, seed=arguments.seed, old_directories=arguments.old_directories)
        search = search._replace(copies=arguments.story.count("="), is_restored=arguments.restored)
        with story_after(arguments.story, search) as story:
            for name, directories in story.directories.items():
                print(name, *directories[-1].keys)
        return
    has_failed = False
    with ProcessPoolExecutor(initializer=logging.disable) as pool:
        for search, (count, failures) in zip(SEARCHES, pool.map(run_search, SEARCHES), strict=True):
            print(f"{search}: {len(failures)} of {count} stories fail", *failures, sep="\n    ", flush=True)
            has_failed = has_failed or bool(failures)
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
