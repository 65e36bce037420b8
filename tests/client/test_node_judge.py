"""A connected program leaves its node when the table in `situations` says so, and at no other time."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from replidict.client.node_judge import NodeJudge
from replidict.client.running_clock import PAUSES_KEPT, RunningClock
from replidict.local_copy.proposals import InFlight
from replidict.messages.copy_messages import Pong
from replidict.transport.timeouts import PING_INTERVAL
from tests.client.situations import BEHIND, NO_LEADER, OVERDUE, SILENT, SITUATIONS, Conditions

TICK = 1 / 8


class Program:
    """Tells a judge what a link would tell it, if the node and the connection behaved as `conditions` say."""

    def __init__(self):
        self.now = 0.0
        self.conditions = Conditions()
        self.leaves = {}
        self.judge = NodeJudge(self.now, lambda: self.conditions.has_other, lambda: self.conditions.is_loading)
        self.term = 0
        self.download = None
        self.received = 0
        self.connect()

    def connect(self):
        self.pongs = []  # when each arrives, and when its ping was sent
        self.reported = None
        self.ping_at = self.now + PING_INTERVAL
        self.connection = SimpleNamespace(received_at=self.now, arriving=0, progress=self.progress)
        self.judge.on_connected(self.now)

    def progress(self):
        upload = self.conditions.upload
        return self.now if upload == "moving" else 0, upload != "delivered"

    def receive(self):
        conditions = self.conditions
        judge = self.judge
        if conditions.is_streaming:
            self.connection.received_at = self.now
        if self.reported != (conditions.has_leader, conditions.term):
            self.reported = conditions.has_leader, conditions.term
            self.connection.received_at = self.now
            judge.on_status(self.now, has_leader=conditions.has_leader, is_new_term=conditions.term > self.term)
            self.term = conditions.term
        for arrives, echo in self.pongs:
            if arrives <= self.now:
                self.connection.received_at = self.now
                judge.on_pong(Pong(echo, 0, 1, conditions.age, 1, conditions.leader_age), self.now)
                judge.health.on_read_index(1 if conditions.confirms else 2)
        self.pongs = [(arrives, echo) for arrives, echo in self.pongs if arrives > self.now]
        if conditions.download != self.download:
            self.download = conditions.download
            self.received += 1
        self.connection.arriving = conditions.download[1] if conditions.download else 0
        if conditions.scan:
            judge.on_part(conditions.scan, self.now)

    def step(self):
        self.judge.clock.step(self.now, PING_INTERVAL)
        verdict = self.judge.judge_node(self.connection.received_at)
        if verdict is None and self.now >= self.ping_at:
            verdict = self.ping()
        if verdict is not None:
            self.leaves[self.now] = verdict.why
            self.connect()

    def ping(self):
        conditions = self.conditions
        judge = self.judge
        judge.observe(self.connection, conditions.write and InFlight(*conditions.write), self.received)
        verdict = judge.judge_answers(PING_INTERVAL, is_readable=True)
        judge.on_ping(self.now)
        self.pongs.append((self.now + conditions.delay, self.now))
        self.ping_at = self.now + PING_INTERVAL
        if self.now < judge.answers_due < self.ping_at:
            self.ping_at = judge.answers_due
        return verdict


def play(situation):
    """Return at which seconds the program leaves its node, and why."""
    program = Program()
    while program.now <= situation.seconds:
        program.conditions = replace(program.conditions, **situation.changes.get(program.now, {}))
        if not program.conditions.is_paused:
            program.receive()
            program.step()
        program.now += TICK
    reasons = SILENT, NO_LEADER, BEHIND, OVERDUE
    return {at: next(each for each in reasons if each in why) for at, why in program.leaves.items()}


@pytest.mark.parametrize("situation", SITUATIONS, ids=lambda situation: situation.name)
def test_the_verdicts(situation):
    """In each simulated situation, `NodeJudge` tells the client to leave its node at exactly the expected times, and
    for the expected reasons."""
    assert play(situation) == situation.leaves


def test_the_clock_stops_during_each_pause():
    """`RunningClock` runs for at most one second after each step here, and treats the rest of a gap as a pause. That
    includes the time after the last step."""
    clock = RunningClock(100)
    # The steps at 110 and 120 come 8 and 9 seconds late.
    pauses = [clock.step(now, 1) for now in (100, 101, 110, 120)]
    assert pauses == [0, 0, 8, 9]
    # Each time on the process's clock, with the same time after the pauses are subtracted.
    running = {101.5: 101.5, 105: 102, 110.5: 102.5, 115: 103, 120.5: 103.5, 130: 104}
    assert {moment: clock.at(moment) for moment in running} == running


def test_a_forgotten_pause_makes_nothing_look_older():
    """`RunningClock` remembers only `PAUSES_KEPT` pauses. A moment before those must not seem older because of the
    pauses that it has forgotten."""
    clock = RunningClock(0)
    # Every ten seconds, the process runs for one second and is paused for nine.
    for step in range(2 * PAUSES_KEPT):
        clock.step(10 * step, 1)
    # Only the seconds of running between the remembered pauses count towards the age of moment 0.
    assert clock.now - clock.at(0) == PAUSES_KEPT - 1
