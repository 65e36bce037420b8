"""Visits every state of a case. The search is breadth-first, so a violation comes with a shortest trace."""

import gc
import logging
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import permutations

import pytest

from replidict.messages import peer_messages as msg
from replidict.options import Options
from replidict.raft import replication
from replidict.testing.simulator.loop import Violation
from tests.raft.explorer.cases import Case
from tests.raft.explorer.invariants import check_nodes
from tests.raft.explorer.moves import Actions, action_moves, all_moves, arrivals, free_moves
from tests.raft.explorer.node import HEARTBEAT, TIMEOUT, Event, Node
from tests.raft.explorer.stand_ins import install_stand_ins
from tests.raft.explorer.words import describe
from tests.raft.explorer.world import Move, World
from tests.support.raft_parts import address

MOST_STATES = 2_000_000
MOST_TIMEOUTS = 20
"""How often each node may time out before a healthy cluster counts as stuck."""
MOST_FREE_MOVES = 1000
"""After this many moves without a timeout or another action, the nodes must have fallen silent."""

State = tuple[World, Actions]


class Incomplete(Exception):
    """A case could not be searched completely, so it shows nothing."""


def explore(case: Case, most_states: int = MOST_STATES) -> int:
    """Visit all states of a case, and return their number.

    Raises `Violation`, whose notes are the trace, or `Incomplete`.
    """
    with _surroundings(case):
        options = Options(heartbeat=HEARTBEAT, election_timeout=TIMEOUT, lease_reads=case.leases)
        run = Run(case, World.of(case.names, options))
        try:
            run.play_script()
        except Violation as violation:
            run.explain(violation, "The cluster is created, and the script of the case is played.")
            raise
        return Search(case, most_states).visit_all(run.world)


@contextmanager
def _surroundings(case: Case) -> Iterator[None]:
    thresholds = gc.get_threshold()
    gc.set_threshold(100_000, 1000, 1000)  # the visited states never become garbage, and scanning them takes long
    logging.disable()
    try:
        with pytest.MonkeyPatch.context() as patch:
            install_stand_ins(patch)
            patch.setattr(Node, "has_long_entries", case.long_entries)
            if case.one_entry_per_message:
                patch.setattr(replication, "MESSAGE_BYTES", 1)
            yield
    finally:
        logging.disable(logging.NOTSET)
        gc.set_threshold(*thresholds)
        check_nodes.cache_clear()


def _add_trace(violation: Violation, title: str, moves: list[Move]) -> None:
    violation.add_note(title)
    for number, move in enumerate(moves, 1):
        violation.add_note(f"{number:3}. {describe(move)}")


class Search:
    """Tries all orders of moves."""

    def __init__(self, case: Case, most_states: int) -> None:
        self._case = case
        self._most_states = most_states
        self._among = case.among or case.names
        self._origins: dict[State, tuple[State, Move] | None] = {}  # how each state was first reached

    def visit_all(self, start: World) -> int:
        first = start, self._case.action_list
        self._origins[first] = None
        queue = deque([first])
        while queue:
            queue.extend(self._new_states_after(queue.popleft()))
            if len(self._origins) > self._most_states:
                raise Incomplete(f"the case has more than {self._most_states:,} states: give it fewer actions or nodes")
        # Recovering takes many moves. So it is checked afterwards, or it could hide a shorter trace.
        for state in self._origins:
            self._check_progress(state)
        if all(actions for _, actions in self._origins):
            raise Incomplete(f"there is no order in which all of these happen: {self._case.actions}")
        return len(self._origins)

    def _new_states_after(self, state: State) -> Iterator[State]:
        world, actions = state
        for move, actions_left in all_moves(world, actions, self._among):
            try:
                next_world = world.after(move)
            except Violation as violation:
                self._explain(violation, state, move)
                raise
            next_state = next_world, actions_left
            if next_world != world and next_state not in self._origins:
                self._origins[next_state] = state, move
                yield next_state

    def _check_progress(self, state: State) -> None:
        """If no message can arrive in this state, check that the cluster recovers once all faults have ended."""
        world, _ = state
        if any(world.link(*pair) for pair in permutations(self._among, 2)):
            return
        run = Run(self._case, world)
        try:
            run.recover()
        except Violation as violation:
            self._explain(violation, state)
            run.explain(violation, "Then all faults end, and the nodes time out in turn.")
            raise

    def _explain(self, violation: Violation, state: State, *further_moves: Move) -> None:
        moves = list(further_moves)
        while origin := self._origins[state]:
            state, move = origin
            moves.insert(0, move)
        _add_trace(violation, self._case.situation, moves)


class Run:
    """Makes moves in one fixed order: to reach the start of a search, or to see that the cluster recovers."""

    def __init__(self, case: Case, world: World) -> None:
        self._case = case
        self.world = world
        self._moves: list[Move] = []

    def play_script(self) -> None:
        self._bootstrap()
        for line in filter(None, self._case.script.split("; ")):
            match line.split():
                case ["run"]:
                    self._settle(self._case.names)
                case ["run", among]:
                    self._settle(among)
                case ["deliver", sender, receiver]:
                    while self._make_first(arrivals(self.world, sender, receiver)):
                        pass
                case ["elect", candidate, voters]:
                    self._elect(candidate, voters)
                case words:
                    self._act(*words)

    def recover(self) -> None:
        """Let the nodes' timers expire in turn, until all members have applied the whole log of a leader."""
        for name in self._case.names * MOST_TIMEOUTS:
            self._settle(self._case.names)
            if self._has_recovered():
                return
            node = self.world.node(name)
            if self._case.leases:  # all clocks keep pace, so the earliest timer is next
                running = [each for each in self.world.nodes if each.runs]
                node = min(running, key=lambda each: each.until_timer)
            if node.runs:
                self._act("heartbeat" if node.led_term else "timeout", node.name)
        raise Violation("stuck", "the network is healthy, but the cluster makes no progress")

    def explain(self, violation: Violation, title: str) -> None:
        """Add the moves of this run to a violation's trace, unless they only go round in circles."""
        moves = [] if violation.invariant == "stuck" else self._moves
        _add_trace(violation, title, moves)

    def _has_recovered(self) -> bool:
        leader = max(self.world.nodes, key=lambda node: node.led_term)
        if not leader.led_term:
            return False
        members = [node for node in self.world.nodes if node.runs and node.node_id in leader.committed_member_ids]
        return all(node.last_applied == len(leader.entries) for node in members)

    def _bootstrap(self) -> None:
        founders = self._case.voters
        node_ids = {address(name): name for name in founders}
        members = msg.MembersAre(term=0, index=0, voters=list(node_ids), learners=[], node_ids=node_ids, readers=[])
        for name in founders:
            self._make((Event(name, "join", (msg.encode(members),)),))
        self.recover()  # the timer of `a` expires first

    def _elect(self, candidate: str, voters: str) -> None:
        led_terms = self.world.led_terms

        def has_won() -> bool:
            return self.world.led_terms != led_terms

        for _ in range(MOST_TIMEOUTS):
            self._act("timeout", candidate)
            self._settle(candidate + voters, until=has_won)
            if has_won():
                return
        raise Incomplete(f"the script can't elect {candidate}")

    def _settle(self, among: str, until: Callable[[], bool] = lambda: False) -> None:
        """Make free moves among some nodes, until nothing changes any more."""
        for _ in range(MOST_FREE_MOVES):
            if until() or not self._make_first(free_moves(self.world, among)):
                return
        raise Violation("stuck", "the messages never end")

    def _act(self, *words: str) -> None:
        move = next(action_moves(self.world, *words), None)
        if move is None:
            raise Incomplete(f"the script's action {' '.join(words)!r} is impossible at that point")
        self._make(move)

    def _make_first(self, moves: Iterator[Move]) -> bool:
        """Make the first of these moves that changes anything. Returns False if none does."""
        before = self.world
        for move in moves:
            self._make(move)
            if self.world != before:
                return True
            self._moves.pop()
        return False

    def _make(self, move: Move) -> None:
        self._moves.append(move)
        self.world = self.world.after(move)
