"""The cluster's feature level, as users notice it. In these tests, `pop` needs the latest level."""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec
import pytest

import replidict
from replidict import NotCommitted, Options, ReplicatedDict
from replidict.api.internals import let_attach
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode_key
from replidict.local_copy.proposals import Write
from replidict.local_copy.waiting import ANSWER_TIME
from replidict.messages.copy_messages import VERSION, Attach
from replidict.messages.peer_messages import encode
from replidict.node import feature_level
from replidict.security.modes import Mode, security_for
from replidict.transport import unix
from replidict.transport.framing import frame
from replidict.transport.handshake import Hello
from replidict.version import LEVEL, OLDEST, THIS, Release
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios.basics import leader, until
from tests.support.clusters import Dict, free_addresses, open_member, open_old_founder, wait_until
from tests.support.internals import copy_of, runner_of
from tests.support.link import HIGH, LOW, End, assert_refused
from tests.support.wire import MODES, Certificates


@pytest.fixture(autouse=True)
def pop_needs_the_present_level(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes `pop` need the latest level in this module."""
    monkeypatch.setattr(cmd.Take, "level", LEVEL)


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[Dict]:
    """One of two running nodes in a cluster of three. The third member was never started."""
    addresses = free_addresses(3)
    with open_old_founder(tmp_path, addresses, 0) as first, open_old_founder(tmp_path, addresses, 1):
        first.wait_ready(30)
        yield first


def test_a_node_by_itself_has_the_highest_level_at_once(tmp_path: Path) -> None:
    """A node without other members has the highest level immediately, both the first time and after a restart."""
    for _ in range(2):
        with ReplicatedDict[str, int](tmp_path) as d:
            d["k"] = 1
            assert d.pop("k") == 1
            assert d.status().feature_level == LEVEL
            assert [member.release for member in d.members()] == [replidict.__version__]


@pytest.mark.slow
def test_a_write_above_the_level_names_who_is_in_the_way(alone: Dict) -> None:
    """A write that needs a higher feature level is refused, and the error names the missing member that holds the level
    down. Other writes still work."""
    here = {alone.status().address, *alone.status().connected}
    (missing,) = (member.address for member in alone.members() if member.address not in here)
    explanation = f"feature level {LEVEL}.*has level {OLDEST.level}.*{missing} can't be reached.*never will be"
    with pytest.raises(NotCommitted, match=explanation):
        alone.pop("k", None)
    assert alone.status().feature_level == OLDEST.level
    alone["k"] = 1
    assert alone["k"] == 1
    assert [member.release for member in alone.members() if member.address == missing] == [None]


@pytest.mark.slow
def test_any_number_of_writes_above_the_level_is_refused(alone: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """Thousands of queued writes that need a higher feature level are all refused, and the node keeps running."""
    monkeypatch.setattr(cmd.Put, "level", LEVEL)
    queued = copy_of(alone).call(lambda: [alone.submit(str(number), number) for number in range(3000)])
    for future in queued.result(30):
        with pytest.raises(NotCommitted, match=f"feature level {LEVEL}"):
            future.result(30)
    assert not alone.delete("0")


@pytest.mark.slow
def test_a_write_that_has_no_time_to_wait_says_what_for(alone: Dict) -> None:
    """A write that times out before the level rises isn't applied, and the error says which level it needs."""
    with pytest.raises(NotCommitted, match=f"this write needs feature level {LEVEL}"):
        alone.pop("k", None, timeout=0.05)


@pytest.mark.slow
def test_a_new_cluster_waits_for_no_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new cluster has the highest level as soon as its last founder is there, even if others have written before."""
    monkeypatch.setattr(feature_level, "PROGRAMS_WAIT", 3600.0)
    addresses = free_addresses(3)
    with open_old_founder(tmp_path, addresses, 0) as first, open_old_founder(tmp_path, addresses, 1):
        first.set("k", 1, timeout=60)
        with open_member(tmp_path, addresses, 2):
            wait_until(lambda: first.status().feature_level == LEVEL, "the level has risen")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs Unix sockets")
def test_an_old_program_that_has_not_used_its_dict_holds_the_level(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """An attached program of an old release holds the feature level down, even if it has not used its dict. The log,
    the status and refused writes name it. Other writes succeed, and the level rises when the program ends."""
    monkeypatch.setattr(feature_level, "PROGRAMS_WAIT", 0.0)
    addresses = free_addresses(3)
    explanation = f"{addresses[0]} serves programs that run replidict {OLDEST.version} (process {os.getpid()})"
    with open_member(tmp_path, addresses, 0) as first, open_member(tmp_path, addresses, 1), ExitStack() as program:
        let_attach(first)
        old = program.enter_context(unix.call(runner_of(first).path))
        unix.ask(old, encode(Attach(VERSION, OLDEST.version, os.getpid(), in_use=False, level=OLDEST.level)), 60)
        with open_member(tmp_path, addresses, 2) as last:
            wait_until(
                lambda: explanation in str(last.status().level_waits_for) and explanation in caplog.text, "all know why"
            )
            last.set("k", 1, timeout=60)
            with pytest.raises(NotCommitted, match=re.escape(explanation)):
                last.pop("k", timeout=3600)
            program.close()
            wait_until(lambda: last.status().level_waits_for is None, "the level has risen")
            assert last.pop("k", timeout=60) == 1


@pytest.mark.slow
def test_one_founder_with_a_limit_keeps_the_level_down(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If one founder has `max_feature_level`, the cluster stays at that level, and all members say why. The level rises
    once that node is restarted without the option."""
    monkeypatch.setattr(feature_level, "PROGRAMS_WAIT", 0.0)
    addresses = free_addresses(2)
    explanation = f"{addresses[1]} has max_feature_level={OLDEST.level}"
    with open_member(tmp_path, addresses, 0) as first:
        with open_member(tmp_path, addresses, 1, options=Options(max_feature_level=OLDEST.level)) as second:
            for d in (first, second):
                d.set("k", 1, timeout=60)
                with pytest.raises(NotCommitted, match=explanation):
                    d.pop("k", timeout=3600)
                assert d.status().feature_level == OLDEST.level and explanation in d.status().level_waits_for
        with open_member(tmp_path, addresses, 1):
            wait_until(lambda: first.status().feature_level == LEVEL, "the level has risen")


@pytest.mark.slow
def test_below_the_oldest_level_every_call_that_writes_names_the_level(tmp_path, monkeypatch, caplog) -> None:
    """While a leader keeps the cluster below level 8, a node is not ready, and doesn't blame the majority."""
    monkeypatch.setattr(feature_level.FeatureLevel, "_highest_possible", lambda self: 5)
    why = "needs feature level 8, and the cluster has level 5"
    with ReplicatedDict(tmp_path) as d:
        assert not d.wait_ready(0.01)
        with pytest.raises(NotCommitted, match=why):
            d.set("k", 1, timeout=0.01)
        assert not d.lock("x").acquire(timeout=ANSWER_TIME)
        wait_until(lambda: why in caplog.text, "the lock has logged it")


def test_a_limit_that_can_not_be_kept_is_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """A `max_feature_level` below that of the oldest supported release is refused. If the cluster's level is already
    higher than the option, the node logs a warning."""
    with pytest.raises(ValueError, match=r"max_feature_level=7.*at least 8.*Finish the upgrade to level 8 first"):
        Options(max_feature_level=7)
    ReplicatedDict(tmp_path).close()
    with ReplicatedDict(tmp_path, options=Options(max_feature_level=OLDEST.level)):
        wait_until(lambda: f"max_feature_level={OLDEST.level} has no effect" in caplog.text, "the node has warned")


# -- on the wire ----------------------------------------------------------------------------------------------------


class HelloOfTheFirst(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The `Hello` of release 0.1.0."""

    magic: str
    version: int
    mode: str
    cluster_id: str
    node_id: str
    address: str
    nonce: bytes


def test_the_first_release_is_refused_in_words_that_it_reads() -> None:
    """Release 0.1.0 and this one can decode each other's `Hello`, so the older node gets a useful error."""
    fields = ("replidict", 1, "plain", "c", "n", LOW, bytes(32))

    # Each release decodes the other's message.
    old = msgspec.msgpack.decode(encode(HelloOfTheFirst(*fields)), type=Hello)
    assert old.release == Release(1, "0.1.0")
    assert msgspec.msgpack.decode(encode(Hello(*fields, *THIS)), type=HelloOfTheFirst) == HelloOfTheFirst(*fields)  # type: ignore[arg-type]

    # This release answers the old `Hello` with a refusal, which has tag 3. A frame begins with 4 bytes of length.
    called = End(HIGH, security_for(HIGH, None, None, False), called=None)
    called.receive(frame(encode(HelloOfTheFirst(*fields))))
    tag, code, text = msgspec.msgpack.decode(called.take()[4:])
    assert (tag, code) == (3, "version")
    assert text == (
        f"{LOW} runs replidict 0.1.0, and replidict {THIS.version} works only with 2.0.0 and later: upgrade it"
    )


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("who", ["caller", "called"])
def test_a_release_that_is_too_old_is_refused(mode: Mode, who: str, certificates: Certificates) -> None:
    """Either side can refuse the other's release. The other side gets the reason, and the connection never opens."""
    security = certificates.security(mode)
    checked: list[Any] = []

    def refuse(address: str, release: Release) -> str:
        checked.append((address, release))
        return "too old"

    def accept(address: str, release: Release) -> None:
        return None

    # `HIGH` and `LOW` are the two addresses. Each end calls its `meet` function with the other's address and release.
    caller = End(HIGH, security, called=LOW, meet=refuse if who == "caller" else accept)
    called = End(LOW, security, called=None, meet=refuse if who == "called" else accept)
    assert assert_refused(caller, called, "version") == "too old"
    assert checked == [(LOW if who == "caller" else HIGH, THIS)]


# -- waiting for the level ------------------------------------------------------------------------------------------


def test_a_write_waits_for_a_founder_that_is_about_to_come() -> None:
    """While a cluster is being started, a write above the level waits a moment for founders that are still missing, and
    is applied when they come."""
    with new_cluster(1, 3, Options()) as simulated:
        first, second, third = simulated.machines.values()
        first.start()
        second.start()
        until(simulated, lambda: leader(simulated) is not None, "a leader")
        assert first.node is not None
        written = Write(cmd.Take(encode_key("k")), 1, lambda: None)
        first.node.proposals.submit(written)
        simulated.loop.run_until(simulated.loop.now + 0.7)
        assert (written.error, written.sent) == (None, False)
        third.start()
        until(
            simulated, lambda: written.sent and first.node is not None and not first.node.proposals._in_flight, "done"
        )
        assert written.error is None and first.node.machine.level == LEVEL


def test_an_older_node_that_is_just_being_let_in_is_sent_nothing() -> None:
    """When a database is upgraded to a new level, connections to older releases are closed, even half-open ones."""
    with new_cluster(1, 3, Options()) as simulated:
        first, second, third = simulated.machines.values()
        third.release = OLDEST
        simulated.start()
        until(simulated, lambda: leader(simulated) is not None, "a leader")
        assert first.node is not None
        engine = first.node.engine
        link = engine.peers[third.address]
        until(simulated, lambda: link.connected, "the older one has been let in")

        # Upgrade the first node's database while the old node seems to be still connecting.
        link.connected = False  # as if it were still connecting
        with engine.store.file.errors("write"), engine.store.file.transaction():
            engine.store.file.format.upgrade_to(LEVEL)
        first.wake()
        simulated.loop.run_until(simulated.loop.now + 0.01)

        # Undo the pretence. The first node then drops the old node, but not the other peer.
        link.connected = True
        engine.needs_full_step = True
        first.wake()
        until(simulated, lambda: not link.connected, "it is gone")
        assert engine.peers[second.address].connected


def test_an_older_member_is_given_as_the_reason_for_a_level_that_it_supports() -> None:
    """Programs of an older member may still move to a newer one, which therefore holds all levels."""
    with new_cluster(1, 3, Options()) as simulated:
        first, _, third = simulated.machines.values()
        first.serves_programs = True
        third.release = Release(LEVEL - 1, "3.0.0")
        simulated.start()
        simulated.loop.run_until(simulated.loop.now + 2 * feature_level.PROGRAMS_WAIT)
        assert first.node.machine.level == OLDEST.level
        assert "member of an earlier release" in first.node.feature_level.why_not(LEVEL - 1)
