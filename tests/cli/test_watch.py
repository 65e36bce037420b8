"""`replidict watch` and the requests that it sends. The command runs in its own process, the nodes in this one."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from tempfile import TemporaryFile
from unittest.mock import Mock

import pytest

from replidict import HistoryLost, Options, SecurityError
from replidict.client.rpc import Client, Seen, UnreachableError, _Failover, follow
from replidict.fsm.values.codec import decode, decode_key, encode, encode_key
from replidict.messages.client_messages import EncodedEvent, EventsAnswer, WatchRequest
from replidict.node.serving import request_handler
from replidict.security.modes import security_for
from tests.support.clusters import (
    Dict,
    cluster,
    free_addresses,
    leader_of,
    node_of,
    open_member,
    wait_until,
    wire_of,
)
from tests.support.command import run
from tests.support.serving import COMMAND, environment


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Dict]]:
    """A cluster of two nodes in this process."""
    with cluster(tmp_path / "nodes", 2, timeout=30) as opened:
        yield opened


def address(node: Dict) -> str:
    return str(node.status().address)


@dataclass
class Tail:
    """A running `replidict watch`."""

    process: subprocess.Popen[bytes]
    output: int
    complaints: int

    @property
    def lines(self) -> list[str]:
        """The lines that it has printed so far."""
        return os.pread(self.output, 1 << 20, 0).decode().splitlines()

    @property
    def errors(self) -> str:
        return os.pread(self.complaints, 1 << 20, 0).decode()


@contextmanager
def tail(node: str, *arguments: str) -> Iterator[Tail]:
    """Run `replidict watch` until the block ends."""
    command = [COMMAND, "watch", "--node", node, *arguments]
    with (
        TemporaryFile() as output,
        TemporaryFile() as complaints,
        subprocess.Popen(command, stdout=output, stderr=complaints, env=environment({})) as process,
    ):
        try:
            yield Tail(process, output.fileno(), complaints.fileno())
        finally:
            process.kill()


def assert_prints(running: Tail, *lines: str) -> None:
    wait_until(lambda: len(running.lines) >= len(lines), f"{lines} are printed; so far {running.lines}", 60)
    assert running.lines == list(lines), running.errors


@pytest.mark.slow
def test_changes_are_printed_as_they_come(nodes: list[Dict]) -> None:
    """`watch` prints a line for each change of a key: of all keys, of one, or of those with a prefix. With `--json`, it
    prints a line for each command. Ctrl-C ends it."""
    node = address(nodes[1])
    with (
        tail(node, "--after", "0") as everything, tail(node, "a") as one_key,
        tail(node, "--prefix", "x/", "--json") as by_prefix, tail(node, "-k", "(1, 'eu')", "-l") as tuple_key,
    ):  # fmt: skip
        wait_until(lambda: nodes[1].status().watchers == 4, "all watch")
        nodes[0]["a"] = "text"
        nodes[1].update({"x/1": [1, 2], "b\x07": "y", "x/2": b"z"})
        nodes[0][1, "eu"] = "text"
        nodes[0]["x/1"] = None
        del nodes[0]["a"]
        assert_prints(
            everything, "1 set a text", "2 set x/1 [1, 2]", r"2 set 'b\x07' y", "2 set x/2 b'z'",
            "3 set (1, 'eu') text", "4 set x/1 None", "5 delete a",
        )  # fmt: skip
        assert_prints(one_key, "1 set a text", "5 delete a")
        assert_prints(tuple_key, "3 set (1, 'eu') 'text'")
        wait_until(lambda: len(by_prefix.lines) == 2, "both are printed")
        assert [json.loads(line) for line in by_prefix.lines] == [
            {"revision": 2, "events": [
                {"kind": "set", "key": "x/1", "value": [1, 2]}, {"kind": "set", "key": "x/2", "value": "eg=="},
            ]},
            {"revision": 4, "events": [{"kind": "set", "key": "x/1", "value": None, "previous": [1, 2]}]},
        ]  # fmt: skip
        for running in (everything, one_key, by_prefix, tuple_key):
            running.process.send_signal(signal.SIGINT)
            assert running.process.wait(60) == 130
    wait_until(lambda: nodes[1].status().watchers == 0, "the node has no watchers")


def test_what_can_not_be_shown_does_not_end_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """If JSON can't represent a value, or this machine can't decode it, it is printed as null with the reason in
    `unshown`. Without `--json`, a value that can't be decoded causes a warning. Later changes are still printed."""
    unknown = b"\xc1"  # no value begins with this byte
    values = [encode({1: 2}), unknown, encode("x")]
    changes = [
        Seen(revision, [EncodedEvent("set", encode_key("k"), value, None)]) for revision, value in enumerate(values, 1)
    ]
    monkeypatch.setattr("replidict.cli.keys.follow", lambda *_, **__: (seen for seen in changes))
    done = run("localhost:1", "watch", "--json")
    assert done.exit_code == 0, done.output
    ((unrepresentable,), (undecodable,), (plain,)) = (json.loads(line)["events"] for line in done.stdout.splitlines())
    assert unrepresentable["value"] is None and "JSON can't represent {1: 2}" in unrepresentable["unshown"]
    assert undecodable["value"] is None and "not an encoded value" in undecodable["unshown"]
    assert plain == {"kind": "set", "key": "k", "value": "x"}
    done = run("localhost:1", "watch")
    assert (done.exit_code, done.stdout) == (0, "1 set k {1: 2}\n3 set k x\n")
    assert "Warning: skipped a change of revision 2: the value of key 'k' can't be decoded" in done.stderr


@pytest.mark.slow
def test_it_goes_on_with_another_node(tmp_path: Path) -> None:
    """When its node is gone, `watch` continues with another one, and no change is missing or repeated."""
    with cluster(tmp_path, timeout=60) as nodes:
        leader = leader_of(nodes)
        others = [node for node in nodes if node is not leader]
        gone = address(leader)
        with tail(gone, "k") as running:
            wait_until(lambda: leader.status().watchers == 1, "it watches")
            others[0]["k"] = 1
            assert_prints(running, "1 set k 1")
            leader.close()
            for number in range(2, 5):
                others[number % 2]["k"] = number
            assert_prints(running, *(f"{number} set k {number}" for number in range(1, 5)))
            assert gone in running.errors and "continuing with" in running.errors


def connected(node: str) -> Client:
    return Client(node, security=security_for(node, None, None, False))


def first_changes(node: Dict, count: int, after: int = 0) -> list[Seen]:
    """The first `count` changes that `follow` yields, without mere reports of progress."""
    first = address(node)
    changes = follow(lambda to=first: connected(to), key=None, prefix=None, after=after, moved=Mock())
    with closing(changes):  # type: ignore[type-var]  # it is a generator
        return list(islice((change for change in changes if change.events), count))


@pytest.mark.slow
def test_a_node_that_is_cut_off_is_avoided(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A watch leaves a node that answers but gets no changes, and a command that is given several nodes skips it."""
    monkeypatch.setattr("replidict.client.rpc.CHECK_EVERY", 0.0)
    with cluster(tmp_path, timeout=60) as nodes:
        leader = leader_of(nodes)
        cut_off = next(node for node in nodes if node is not leader)
        moved = Mock()
        changes = follow(
            lambda to="": connected(to or address(cut_off)), key=None, prefix=None, after=None, moved=moved
        )
        with closing(changes):
            assert next(changes).events == []

            # Cut the watch's node off from its peers. The watch still gets the next write.
            others = {address(node) for node in nodes} - {address(cut_off)}
            node_of(cut_off).call_and_wait(lambda: wire_of(cut_off).cut(others))
            revision = leader.set("k", 1)
            assert next(change for change in changes if change.events).revision == revision
        assert "is cut off" in moved.call_args.args[0]
        done = run(f"{address(cut_off)},{address(leader)}", "get", "k")
        assert done.stdout == "1\n", done.stderr


@pytest.mark.slow
def test_a_watch_reports_a_lost_majority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A watch on the last node of a cluster doesn't look healthy."""
    monkeypatch.setattr("replidict.client.rpc.CHECK_EVERY", 0.0)
    with cluster(tmp_path, timeout=60) as nodes:
        last = leader_of(nodes)
        moved = Mock()
        changes = follow(lambda to="": connected(to or address(last)), key=None, prefix=None, after=None, moved=moved)
        with closing(changes):
            next(changes)
            for node in nodes:
                if node is not last:
                    node.close()
            moved.side_effect = KeyboardInterrupt
            with pytest.raises(KeyboardInterrupt):
                list(changes)
        assert "no reachable node is up to date" in moved.call_args.args[0]


def test_a_watch_says_when_no_node_is_current(monkeypatch: pytest.MonkeyPatch) -> None:
    """A watch that can't leave its cut-off node says so, once for each outage."""
    monkeypatch.setattr("replidict.client.rpc.CHECK_EVERY", 0.0)
    client = Mock(address="a:1")
    moved = Mock()
    failover = _Failover(lambda *address: client, ["b:1"], moved)
    for is_current, messages in [(True, 0), (False, 1), (False, 1), (True, 1), (False, 2)]:
        client.is_current.return_value = is_current
        failover.leave_if_behind()
        assert moved.call_count == messages
    assert "no reachable node is up to date" in moved.call_args.args[0]


@pytest.mark.slow
def test_a_learned_address_of_another_cluster_is_skipped(nodes: list[Dict], tmp_path: Path) -> None:
    """If a member's address leads to a node of another cluster, a watch that has lost its node fails instead of
    continuing with that cluster's changes."""
    with cluster(tmp_path / "other", 1) as [other]:
        other["k"] = "foreign"
        first = connected(address(nodes[0]))

        def connect(to=None):
            """The second member's address leads to the other cluster."""
            return first if to is None else connected(address(other) if to == address(nodes[1]) else to)

        changes = follow(connect, key=None, prefix=None, after=None, moved=Mock())
        next(changes)
        first.timeout = 0.1  # how long the watch looks for another node
        nodes[0].close()
        with pytest.raises(UnreachableError):
            next(changes)
            next(changes)


@pytest.mark.slow
def test_it_goes_on_with_another_given_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the addresses that the members report are useless, as behind tunnels, `watch` continues with another address
    from `--node`."""
    # The watch learns no addresses from the members.
    monkeypatch.setattr("replidict.client.rpc._other_members", lambda client, known: [])

    def print_and_fail_over(revision, events, literal):
        """The first call has no events, and shows that the watch has begun. Close its node then, and write
        elsewhere."""
        if events:
            raise SystemExit(42)  # shows that the change has arrived
        if first.status().role != "stopped":
            first.close()
            second["k"] = 1

    monkeypatch.setattr("replidict.cli.keys._print_events", print_and_fail_over)
    with cluster(tmp_path, timeout=60) as nodes:
        leader = leader_of(nodes)
        first, second = [node for node in nodes if node is not leader]
        done = run(f"{address(first)},{address(second)}", "watch")
        assert done.exit_code == 42, done.output
        wait_until(lambda: not wire_of(second).clients._clients, "the command has closed its connection", 30)


def test_the_other_members_refuse_the_credentials(tmp_path: Path) -> None:
    """If the node is gone and the other members refuse the client's credentials, the error gives that reason."""
    with cluster(tmp_path, 1) as nodes:
        first = connected(address(nodes[0]))
        refused = SecurityError("the certificate has expired")
        changes = follow(Mock(side_effect=[first, *[refused] * 9]), key=None, prefix=None, after=None, moved=Mock())
        assert next(changes).events == []
        first.timeout = 0.1  # how long the watch looks for another node
    with pytest.raises(SecurityError, match=r"no member can be reached .*; the certificate has expired"):
        list(changes)


def test_a_change_larger_than_a_part_stays_whole(nodes: list[Dict], monkeypatch: pytest.MonkeyPatch) -> None:
    """A command whose events need several messages is still one change for the client."""
    monkeypatch.setattr(request_handler, "PART_BYTES", 5_000)
    pairs = {f"key {number}": "x" * 900 for number in range(100)}
    nodes[0].update(pairs)
    nodes[1].update(dict.fromkeys(pairs, "new"))
    nodes[0].barrier()
    first, second = first_changes(nodes[0], 2)
    assert [decode_key(event.key) for event in first.events] == list(pairs)
    assert {decode(event.previous) for event in second.events if event.previous} == {"x" * 900}
    assert len(second.events) == 100


@pytest.mark.slow
def test_progress_is_reported(nodes: list[Dict], monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that watches keys without changes still learns the current revision. So it doesn't have to ask for old
    changes when it continues with another node."""
    monkeypatch.setattr(request_handler, "CHECK_INTERVAL", 0.05)
    with connected(address(nodes[0])) as client:
        parts = client.stream(WatchRequest, encode_key("quiet"), None, None)
        assert isinstance(first := next(parts), EventsAnswer) and first.revision == 0
        nodes[0]["loud"] = 1
        assert isinstance(part := next(parts), EventsAnswer) and (part.revision, part.events) == (1, [])


def test_what_is_refused(tmp_path: Path) -> None:
    """`watch` says why it can't go on: the revision is too old or from another cluster, or no node can be reached.
    `HistoryLost` reaches a client with `oldest` and `current`."""
    with open_member(tmp_path, free_addresses(1), 0, options=Options(history_entries=2)) as node:
        for number in range(5):
            node["k"] = number
        with pytest.raises(HistoryLost) as lost:
            first_changes(node, 1, after=1)
        assert (lost.value.oldest, lost.value.current) == (3, 5)
        for after, why in (("1", "only those after 3"), ("1000", "is from another cluster")):
            done = run(node, "watch", "--after", after)
            assert done.exit_code == 1 and why in done.stderr
    assert run(free_addresses(1)[0], "watch").exit_code == 6
