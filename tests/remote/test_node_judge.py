"""A connected program leaves its node when the table in `situations` says so, and at no other time."""

import random
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from replidict.copy.proposals import InFlight
from replidict.protocol import copy_messages as msg
from replidict.remote.network_link import NetworkLink
from tests.remote.situations import BEHIND, NO_LEADER, OVERDUE, SILENT, SITUATIONS, Conditions

TICK = 1 / 8


class Program:
    """A link whose node and connection behave as `conditions` say."""

    def __init__(self):
        self.now = 0.0
        self.conditions = Conditions()
        self.leaves = {}
        self.link = link = NetworkLink(
            Mock(applied_index=1), addresses=["node"], network=lambda: (None, Mock()), clock=lambda: self.now,
            wall_clock=lambda: 0.0, rng=random.Random(1), timeout=10,
        )  # fmt: skip
        link.copy = Mock(prefixes=None)
        link.copy.proposals.in_flight = lambda: self.conditions.write and InFlight(*self.conditions.write)
        link.search = Mock(addresses=[], given=[], has_other=lambda host: self.conditions.has_other)
        link._hello = lambda now: None
        link._introduce = lambda connection, hello: setattr(link, "connection", connection)
        link._seek = lambda now: self.connect()
        link.search.fail = lambda host, why, now: self.leaves.update({now: str(why)})
        link.post = self.post
        link.post_urgently = lambda message: False
        link.ask = lambda answer, post: answer(1 if self.conditions.confirms else 2)
        self.download = None
        self.connect()

    def connect(self):
        self.pongs = []
        self.reported = None
        self.connection = SimpleNamespace(
            received_at=self.now, arriving=0, dead=False, progress=self.progress, close=lambda: None
        )
        self.link._use(self.link.host, self.connection, self.now)

    def progress(self):
        upload = self.conditions.upload
        return self.now if upload == "moving" else 0, upload != "delivered"

    def post(self, ping):
        self.pongs.append((self.now + self.conditions.delay, self.now))
        return True

    def receive(self):
        conditions = self.conditions
        link = self.link
        link.copy.is_receiving_state = conditions.is_loading
        if conditions.is_streaming:
            self.connection.received_at = self.now
        if self.reported != (conditions.has_leader, conditions.term):
            self.reported = conditions.has_leader, conditions.term
            self.connection.received_at = self.now
            link.on_status(Mock(route=conditions.has_leader or None, status=Mock(term=conditions.term, peers=())))
        for arrives, echo in self.pongs:
            if arrives <= self.now:
                self.connection.received_at = self.now
                link._on_message(msg.encode(msg.Pong(echo, 0, 1, conditions.age, 1, conditions.leader_age)))
        self.pongs = [pong for pong in self.pongs if pong[0] > self.now]
        if conditions.download != self.download:
            self.download = conditions.download
            link.updates += 1
        self.connection.arriving = conditions.download[1] if conditions.download else 0
        if conditions.scan:
            link.on_part(conditions.scan)

    def step(self):
        self.link.step()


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
    """Each move comes at its time and for its reason."""
    assert play(situation) == situation.leaves
