"""After `replidict recover`, the recovered node (the founder of the new cluster) tells returning old
members to stop."""

import logging
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from replidict import RemovedError, ReplicatedDict, ReplidictError, StorageError
from replidict.client.rpc import Client
from replidict.messages.client_messages import SupersedeRequest
from replidict.messages.peer_messages import NUMBER_MAX
from replidict.node.cluster import supersede_notifier
from replidict.raft import superseded
from replidict.runtime import fork_hooks
from tests.support.clusters import (
    Dict,
    cluster,
    free_addresses,
    leader_of,
    steady_leader,
    wait_until,
    wire_of,
)
from tests.support.command import recover
from tests.support.concurrency import in_child
from tests.support.internals import copy_of, runner_of
from tests.support.wire import Certificates, security_arguments

pytestmark = pytest.mark.slow


class OldCluster:
    """A cluster of three that was written to and closed. A test can open its nodes again."""

    def __init__(self, root: Path, stack: ExitStack, **arguments: Any) -> None:
        self.root = root
        self._stack = stack
        self._arguments = arguments
        with cluster(root, **arguments) as nodes:
            nodes[0]["k"] = "before"
            self.addresses = [str(node.status().address) for node in nodes]

    def open(self, number: int, directory: str | None = None, **more: Any) -> Dict:
        how = {"address": self.addresses[number], "timeout": 30.0, **self._arguments, **more}
        return self._stack.enter_context(ReplicatedDict(self.root / (directory or f"n{number}"), **how))

    def open_majority(self, first: int, second: int) -> list[Dict]:
        """Open two old members while the founder runs. The second is opened once the founder has found the first.
        Otherwise they would elect a leader if a busy machine held up the founder for an election timeout."""
        member = self.open(first)
        wait_until(lambda: copy_of(member).engine.elections.abstains, "the first one knows of the recovery")
        return [member, self.open(second)]

    def recover(self, *options: str) -> None:
        """Create a new cluster from the directory of the first node."""
        assert recover(self.root / "n0", "--yes", *options).exit_code == 0


def wait_until_stopped(*nodes: Dict) -> None:
    wait_until(lambda: all(node.status().role == "removed" for node in nodes), "the old members have stopped")


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def old(tmp_path: Path, stack: ExitStack) -> OldCluster:
    """An old cluster whose first node was recovered."""
    closed = OldCluster(tmp_path, stack)
    closed.recover()
    return closed


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an old member stop after one second without a leader, instead of five."""
    monkeypatch.setattr(superseded, "LEADERLESS_TIMEOUTS", 2)


def logged(caplog: pytest.LogCaptureFixture, level: int, *words: str) -> list[str]:
    """Return the log lines of this level that contain all these words."""
    lines = [record.getMessage() for record in caplog.records if record.levelno == level]
    return [line for line in lines if all(word in line for word in words)]


@pytest.mark.usefixtures("impatient")
def test_a_majority_that_comes_back_stops(tmp_path: Path, stack: ExitStack, caplog: pytest.LogCaptureFixture) -> None:
    """If a majority of the old members is started while the founder runs, it never elects a leader. Its nodes stop with
    an error that says why, and can't be opened again. With empty directories, they can join at the same addresses."""
    old = OldCluster(tmp_path, stack, **security_arguments("secret", Certificates(tmp_path)))
    old.recover()
    founder = old.open(0)
    assert founder.wait_ready(30)
    assert sum(isinstance(each, supersede_notifier.SupersedeNotifier) for each in runner_of(founder)._helpers) == 2
    caplog.set_level(logging.INFO)
    assert supersede_notifier.POLL_INTERVAL < 1, "the founder looks for old members within an election timeout"
    old_members = old.open_majority(1, 2)
    wait_until_stopped(*old_members)
    new_cluster_id = founder.status().cluster_id
    for number, node in enumerate(old_members, 1):
        address = old.addresses[number]
        assert logged(caplog, logging.INFO, f"{address}: leader of term") == []
        stopped = rf"{address} was left behind: it has stopped.*continues as {new_cluster_id}, created by"
        with pytest.raises(RemovedError, match=stopped):
            node["k"]
        with pytest.raises(RemovedError, match=stopped):
            node["k"] = 1
        warned = partial(logged, caplog, logging.WARNING, old.addresses[0], address, "has come back")
        wait_until(warned, "the founder has logged it")
        assert len(warned()) == 1
        node.close()
        for _ in range(2):
            with pytest.raises(
                RemovedError, match=f"must not be opened again.*continues as {new_cluster_id}, created by"
            ):
                old.open(number)

    assert founder.status().other_cluster == ()

    # With empty directories, nodes can join at the old members' addresses.
    founder["k"] = "after"
    caplog.clear()
    for number in (1, 2):
        shutil.rmtree(tmp_path / f"n{number}")
        joined = old.open(number, join=old.addresses[0])
        assert joined.get("k", linearizable=True) == "after"
    wait_until(lambda: all(member.voter for member in founder.members()), "both have a vote")
    assert len(founder.members()) == 3

    # The founder no longer connects to those addresses.
    clients = wire_of(joined).clients
    last_client_number = clients._last_number
    time.sleep(1)  # a founder that still looked for the old member would call five times
    assert clients._last_number == last_client_number
    assert "before the quorum was lost" not in caplog.text


def test_an_old_cluster_that_lives_goes_on(
    old: OldCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a node is recovered by mistake, while a majority of the old cluster still has a leader, that majority keeps
    working. Both sides log the conflict once per peer."""
    monkeypatch.setattr(supersede_notifier, "REQUEST_INTERVAL", 0.01)
    living = [old.open(1), old.open(2)]
    leader_of(living)
    living[0]["k"] = "old"
    founder = old.open(0)
    founder["k"] = "new"
    first, *others = old.addresses

    def complaints(by: str) -> list[str]:
        return [line for line in logged(caplog, logging.ERROR, "the old cluster lives") if line.startswith(f"{by}: ")]

    wait_until(lambda: all(map(complaints, others)) and len(complaints(first)) == 2, "all three have logged it")
    wait_until(lambda: set(founder.status().other_cluster) == set(others), "the founder reports the old cluster")
    time.sleep(1)  # the founder repeats its request some fifty times
    living[1]["k"] = "still old"
    assert living[0].get("k", linearizable=True) == "still old" and founder.get("k", linearizable=True) == "new"
    assert [len(complaints(address)) for address in old.addresses] == [2, 1, 1]
    for address in others:
        assert len(logged(caplog, logging.ERROR, f"at {address} before", "does not stop")) == 1


def test_an_old_member_with_long_answers(
    old: OldCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If an old member answers the request to stop with huge, multi-line errors, the recovered node logs only a few
    short lines."""
    old_member = old.open(1)
    asked = []

    def answer(request: SupersedeRequest) -> None:
        asked.append(request)
        raise ReplidictError(f"no. {len(asked)}\nforged " + "x" * 1_000_000)

    copy_of(old_member).engine.superseded.on_notice = answer  # type: ignore[method-assign]
    monkeypatch.setattr(supersede_notifier, "REQUEST_INTERVAL", 0.01)
    old.open(0)
    wait_until(lambda: len(asked) > 50, "it was asked and answered")
    lines = logged(caplog, logging.ERROR, "does not stop: no. ")
    assert 0 < len(lines) <= supersede_notifier.LINES
    assert all(line.isprintable() and len(line) < 2000 for line in lines)


@pytest.mark.usefixtures("impatient")
def test_another_cluster_at_an_old_address_is_left_alone(
    tmp_path: Path, stack: ExitStack, old: OldCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a node of another cluster has taken an old member's address, the founder leaves it alone, and logs that once.
    If the old member comes back to this address later, it is told to stop."""
    monkeypatch.setattr(supersede_notifier, "BACKOFF", (0.1, 0.1))
    caplog.set_level(logging.INFO)
    other = stack.enter_context(ReplicatedDict[str, int](tmp_path / "other", address=old.addresses[1]))
    other["k"] = 1
    founder = old.open(0)
    wait_until(
        lambda: bool(logged(caplog, logging.INFO, old.addresses[1], "now belongs to another cluster")), "it is known"
    )

    # The other old member is still told to stop.
    back = old.open(2)
    wait_until_stopped(back)
    other["k"] = 2
    founder["k"] = 2

    # The founder connects to the address again, but logs nothing more.
    wait_until(lambda: wire_of(other).clients._last_number > 2, "it is looked at again")
    assert len(logged(caplog, logging.INFO, old.addresses[1], "now belongs to another cluster")) == 1

    # The old member gets its address back.
    other.close()
    late = old.open(1)
    wait_until_stopped(late)


@pytest.mark.usefixtures("impatient")
def test_a_founder_may_have_joined_an_old_member(old: OldCluster) -> None:
    """The founder is often started with the same join= as before the recovery. Even if an old member is running at that
    address, the founder starts, and tells it to stop."""
    # A second recovery creates yet another cluster.
    old.recover()
    back = old.open(1)
    founder = old.open(0, join=old.addresses[1])
    assert founder["k"] == "before"
    wait_until_stopped(back)


@pytest.mark.usefixtures("impatient")
def test_a_founder_that_was_recovered_and_moved_knows_them_all(tmp_path: Path, stack: ExitStack) -> None:
    """After a second recovery, at another address, the founder still stops the members of the first cluster, and an old
    copy of itself."""
    old = OldCluster(tmp_path, stack)
    shutil.copytree(tmp_path / "n0", tmp_path / "copy")
    (elsewhere,) = free_addresses(1)

    # Recover the first node twice, and start it at the new address. Its old copy takes its old place.
    old.recover()
    old.recover("--address", elsewhere)
    (tmp_path / "n0").rename(tmp_path / "moved")
    (tmp_path / "copy").rename(tmp_path / "n0")
    founder = old.open(0, "moved", address=elsewhere)
    back = old.open_majority(0, 1)
    wait_until_stopped(*back)
    with pytest.raises(RemovedError, match=f"continues as {founder.status().cluster_id}, created by {elsewhere}"):
        back[0]["k"]


@pytest.mark.usefixtures("impatient")
def test_a_note_that_cannot_be_left(tmp_path: Path, old: OldCluster) -> None:
    """If an old member can't write the note that says why it must not be opened, it stops anyway, and the error says
    so. When it is opened again, it is told again."""
    old.open(0)
    in_the_way = tmp_path / "n1" / "superseded.new"
    in_the_way.mkdir()
    old_member = old.open(1)
    wait_until(lambda: old_member.status().role == "stopped", "it has stopped")
    with pytest.raises(StorageError, match="superseded: could not be written"):
        old_member["k"]
    old_member.close()
    in_the_way.rmdir()
    reopened = old.open(1)
    wait_until_stopped(reopened)


def test_a_forked_child_calls_nobody(old: OldCluster) -> None:
    """A recovered node keeps connections to the old members, to tell them to stop. A forked child closes its copies of
    those connections, and the parent keeps its own."""
    living = [old.open(1), old.open(2)]
    leader_of(living)
    old.open(0)

    def clients() -> list[Client]:
        return [each for each in list(fork_hooks._to_close_in_child) if isinstance(each, Client) and not each.lost]

    wait_until(lambda: len(clients()) == 2, "both are told")
    telling = clients()
    assert in_child(lambda: [client._socket.fileno() for client in telling]) == "[-1, -1]"
    assert all(client._socket.fileno() > 0 for client in telling)


def test_repeated_reports_are_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """However often a client reports another recovery, a running cluster logs only one line, without line breaks.
    Malformed reports are refused."""
    certificates = Certificates(tmp_path)
    with cluster(tmp_path, **security_arguments("secret", certificates)) as nodes:
        nodes[0]["k"] = 1
        steady_leader(nodes)
        status = nodes[0].status()
        address = str(status.address)
        cluster_id = str(status.cluster_id)
        caplog.clear()
        with Client(address, security=certificates.security("secret", address)) as client:

            def refused(why: str, host: str, node_id: str = "1" * 32) -> None:
                """Report a recovery by the node at `host`, with a line break in its time, and expect this error."""
                at = "2026-01-01\n00:00:00"
                with pytest.raises((ReplidictError, ValueError), match=why):
                    client.request(
                        SupersedeRequest, cluster_id, node_id, f"{host}:1", NUMBER_MAX, "0" * 32, "n1:7000", at
                    )

            refused("not an address|bad address", "h:1\nforged")
            refused("32 hexadecimal digits", "h", "forged")
            for number in range(20):
                refused("recovered on 2026-01-01T00:00:00 from.*the old cluster lives", f"h{number}")
        lines = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
        assert len(lines) == 1 and lines[0].isprintable()
        nodes[1]["k"] = 2
