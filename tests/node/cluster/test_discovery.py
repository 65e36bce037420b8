"""`discover=` with real nodes on loopback: they create one cluster, join it, and say what they are waiting for."""

import asyncio
import logging
import os
import signal
import socket
import sys
import threading
from contextlib import ExitStack
from functools import partial
from itertools import count

import pytest

import replidict.aio
from replidict import NotCommitted, ReadTimeout, RemovedError, ReplicatedDict, ReplidictError
from replidict.contrib.prometheus import Collector
from replidict.contrib.settings import argument_of
from replidict.node.cluster import discovery
from replidict.node.relays import discover_source
from replidict.transport import host_lookup
from replidict.version import LEVEL, OLDEST
from tests.compat import old_release
from tests.support.clusters import STEADY, free_addresses, wait_until
from tests.support.internals import runner_of
from tests.support.platforms import needs_many_loopbacks
from tests.support.processes import Process
from tests.support.serving import run
from tests.support.storage import delete_directory
from tests.support.wire import SECRET


@pytest.fixture
def start(tmp_path):
    """Opens a node, in a directory that is named after its address unless `name` is given."""
    with ExitStack() as opened:

        def start(address, discover, name=None, **arguments):
            path = tmp_path / (name or address.replace(":", "-"))
            d = ReplicatedDict(path, address=address, discover=discover, **{"timeout": 60, **arguments})
            return opened.enter_context(d)

        yield start


@pytest.fixture
def names(monkeypatch):
    """Maps host names that end in `.test` to IP addresses."""
    known = {}
    resolve = host_lookup.resolve

    def resolve_test_names(host, port, flags=0):
        if flags or not host.endswith(".test"):
            return resolve(host, port, flags)
        if host not in known:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [target for ip in known[host] for target in resolve(ip, port)]

    monkeypatch.setattr(host_lookup, "resolve", resolve_test_names)
    return known


def assert_waits_for(d, *words):
    """Wait until the node's `waiting_for` status contains all these words, and check that it has no cluster yet."""
    wait_until(lambda: all(each in (d.status().waiting_for or "") for each in words), f"it waits for {words}")
    assert d.status().cluster_id == ""


def assert_one_cluster(nodes):
    """Wait until all nodes can write, and check that they are in the same cluster."""
    for number, d in enumerate(nodes):
        d[f"from {number}"] = number
    for d in nodes:
        assert [d.get(f"from {number}", linearizable=True) for number in range(len(nodes))] == list(range(len(nodes)))
    wait_until(lambda: all(d.status().cluster_id for d in nodes), "all report their cluster")
    assert len({d.status().cluster_id for d in nodes}) == 1


@pytest.mark.slow
def test_nodes_with_the_same_arguments_form_one_cluster(start):
    """Five nodes with the same `discover=` list form one cluster, with three voters and the highest feature level."""
    addresses = free_addresses(5)
    nodes = [start(address, addresses) for address in addresses]
    assert_one_cluster(nodes)
    wait_until(lambda: len(nodes[0].members()) == 5, "all are listed")
    assert sum(member.voter for member in nodes[0].members()) == 3  # the default `voter_count`
    assert {d.status().waiting_for for d in nodes} == {None}
    wait_until(lambda: {d.status().feature_level for d in nodes} == {LEVEL}, "all have the highest level")


@pytest.mark.slow
def test_a_cluster_that_is_created_again_has_another_id(start):
    """A cluster that is created again at the same address, with an empty directory, gets another id."""
    [address] = free_addresses(1)
    ids = set()
    for name in "ab":
        with start(address, address, name, voter_count=1) as d:
            assert_one_cluster([d])
            ids.add(d.status().cluster_id)
    assert len(ids) == 2


@pytest.mark.slow
def test_a_waiting_node_says_for_whom_and_acts_like_one_without_a_leader(start, caplog):
    """While a listed node is absent, the others name it in their status, log and errors, and calls time out. A write
    that is still waiting when the absent node starts is applied."""
    caplog.set_level(logging.INFO, "replidict")
    addresses = free_addresses(4)
    *present, absent = addresses
    nodes = [start(address, addresses) for address in present]
    d = nodes[0]
    wait_until(lambda: d.status().waiting_for.startswith(f"an answer from {absent} (Connection refused"), "it asks")
    wait_until(lambda: f"is waiting for an answer from {absent}" in caplog.text, "it is logged")
    assert (d.members(), d.status().leader, d.wait_ready(0.05)) == ((), None, False)
    with pytest.raises(ReadTimeout, match=absent):
        d.get("key", timeout=0)
    with pytest.raises(NotCommitted, match=f"not a member yet.*{absent}.*no cluster is created$"):
        d.set("refused", 1, ttl=5, timeout=0.5)
    with pytest.raises(ReadTimeout, match=absent):
        d.get("key", linearizable=True, timeout=0.5)
    early = threading.Thread(target=d.queue("jobs/").put, args=["early"])
    early.start()
    assert_one_cluster([*nodes, start(absent, addresses)])
    early.join()
    assert len(d.queue("jobs/")) == 1 and "refused" not in d


@pytest.mark.slow
def test_leases_changes_of_the_members_and_backups_say_for_whom_the_node_waits(start, tmp_path):
    """While a node waits for an absent peer, `lease`, `add_peer` and `backup` fail with an error that names that peer.
    No backup file is left."""
    own, absent = free_addresses(2)
    assert_waits_for(d := start(own, absent, timeout=0.5), absent)
    for call in (partial(d.lease, 5), partial(d.add_peer, absent), partial(d.backup, tmp_path / "backup")):
        with pytest.raises(ReplidictError, match=f"not a member yet.*{absent}"):
            call()
    assert not (tmp_path / "backup").exists()


def test_a_node_with_another_secret_has_not_answered(start):
    """A node doesn't create a cluster while a listed node has another secret. It waits, and says that the secrets
    differ."""
    addresses = free_addresses(2)
    first, second = addresses
    start(second, addresses, secret="another secret", voter_count=1)
    assert_waits_for(
        start(first, addresses, secret=SECRET, voter_count=1), f"{second} and this node were given different secrets"
    )


@pytest.mark.slow
def test_a_node_counts_once_under_two_names_and_not_at_all_without_a_vote(start):
    """With `voter_count=3`, two voters and a non-voter don't create a cluster, even if each is listed under two names.
    They do when a third voter starts."""
    addresses = free_addresses(3)
    listed = [*addresses, *(each.replace("127.0.0.1", "localhost") for each in addresses)]
    nodes = [start(address, listed, voter=address != addresses[0]) for address in addresses]
    for d in nodes:
        assert_waits_for(d, "voter_count=3 needs 3", ", ".join(sorted(addresses[1:])))
    assert_one_cluster([*nodes, start(*free_addresses(1), listed)])
    assert [member.address for member in nodes[0].members() if not member.voter] == [addresses[0]]


@pytest.mark.slow
@needs_many_loopbacks
def test_a_name_stands_for_all_its_addresses_and_members_keep_their_own_names(start, names, certificates):
    """A host name in `discover=` stands for all IP addresses that it resolves to. The members keep their own host
    names, and their certificates are for those names."""
    port = free_addresses(1)[0].rpartition(":")[2]
    names |= {f"n{number}.test": [f"127.0.0.{number}"] for number in (2, 3, 4)}
    hosts = sorted(names)
    nodes = [start(f"{host}:{port}", f"all.test:{port}", tls=certificates.issue(host, host)) for host in hosts]
    assert_waits_for(nodes[0], "'all.test' can't be resolved")
    names["all.test"] = [ip for host in hosts for ip in names[host]]
    assert_one_cluster(nodes)
    assert [member.address for member in nodes[0].members()] == [f"{host}:{port}" for host in hosts]


def test_a_certificate_must_be_for_the_address_that_its_node_claims(start, certificates):
    addresses = free_addresses(2)
    first, second = addresses
    start(second, addresses, tls=certificates.issue("elsewhere", "elsewhere.test"))
    assert_waits_for(start(first, addresses, tls=certificates.good), second, "certificate")


@pytest.mark.slow
@pytest.mark.parametrize("share", [False, True])
def test_a_function_is_called_in_the_program_until_it_answers(start, share):
    """While a `discover=` function raises an error or returns something invalid, the node waits and reports why. It
    forms a cluster once the function returns addresses."""
    addresses = free_addresses(2)
    answer = [lambda: 1 / 0]
    nodes = [start(address, lambda: answer[0](), share=share, voter_count=2) for address in addresses]
    assert_waits_for(nodes[0], "ZeroDivisionError")
    answer[0] = lambda: None
    assert_waits_for(nodes[0], "None is not 'host:port' or a list")
    with pytest.raises(NotCommitted, match="is not a member yet"):
        nodes[0].set("key", 1, timeout=0.5)
    answer[0] = lambda: addresses
    assert_one_cluster(nodes)


def test_a_function_that_hangs_is_reported_and_does_not_block_close(start, monkeypatch):
    """If a `discover=` function hangs, the node says so in its status, and `close` doesn't wait for the function."""
    monkeypatch.setattr(discover_source, "LOOKUP_TIMEOUT", 0.05)
    released = threading.Event()
    calls = []
    try:
        with start(*free_addresses(1), lambda: (calls.append(None), released.wait()), voter_count=1) as d:
            wait_until(lambda: bool(calls), "the function is called")
            assert_waits_for(d, "has not returned within")
    finally:
        released.set()
    assert len(calls) == 1


@pytest.mark.slow
@pytest.mark.parametrize("share", [False, True])
def test_a_function_that_hangs_is_called_again(start, monkeypatch, share):
    """If the first call of a `discover=` function never returns, the node calls it again and uses that answer."""
    monkeypatch.setattr(discover_source, "LOOKUP_TIMEOUT", 0.05)
    monkeypatch.setattr(discover_source, "REPEAT_LOOKUP_AFTER", (0.2, 0.2))
    [own] = free_addresses(1)
    released = threading.Event()
    calls = count()
    try:
        # `next(calls)` is 0 only for the first call, which therefore blocks.
        assert_one_cluster(
            [start(own, lambda: [own] if next(calls) or released.wait() else [], share=share, voter_count=1)]
        )
    finally:
        released.set()


@pytest.mark.slow
@pytest.mark.parametrize("share", [False, True])
def test_a_bad_entry_prevents_founding_but_not_joining(start, share):
    """A node doesn't create a cluster while its `discover=` list has an invalid entry, which may stand for a machine
    that has the data. It still joins a cluster that it finds."""
    first, second = free_addresses(2)
    listed = ["None", second, None]
    d = start(second, lambda: listed, share=share, voter_count=1)
    assert_waits_for(d, "a bad entry", "'None'")
    listed.append(first)
    assert_one_cluster([start(first, first, voter_count=1), d])


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="there is no node process")
def test_a_program_that_attached_before_the_founding_survives_its_node_process(start):
    """A program that attached to its node before the cluster was created keeps working, and keeps its data, when the
    node process is killed later."""
    addresses = free_addresses(2)
    first, second = addresses
    d = start(first, lambda: addresses, share=True, voter_count=2)
    assert_waits_for(d, second)
    assert_one_cluster([d, start(second, addresses, voter_count=2)])
    os.kill(runner_of(d)._node_pid, signal.SIGKILL)
    d["after"] = 1
    assert d["from 1"] == 1


def test_a_waiting_node_needs_discover_to_be_opened(start, tmp_path):
    """The directory of a node that is still waiting for a cluster can't be opened as a cluster by itself."""
    addresses = free_addresses(2)
    first, _ = addresses
    start(first, addresses, "node").close()
    with pytest.raises(ValueError, match="give that argument again"):
        ReplicatedDict(tmp_path / "node", address=first)
    assert not start(first, addresses, "node").status().cluster_id


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="open files can't be removed")
def test_a_waiting_node_whose_files_were_deleted_promises_nothing(start, tmp_path):
    """A node whose directory is deleted while it waits doesn't help to create a cluster. The other node reports why."""
    addresses = free_addresses(2)
    first, second = addresses
    d = start(first, addresses, "node", voter_count=2)
    assert_waits_for(d, second)
    delete_directory(tmp_path / "node")
    wait_until(lambda: d.status().read_only is not None, "it has noticed")
    assert_waits_for(start(second, addresses, voter_count=2), first, "its files were deleted")


def test_a_member_opens_although_its_join_names_a_node_without_a_cluster(start, tmp_path):
    """A node that already has a cluster opens normally, even if its `join=` names a node that is still waiting for
    one."""
    own, other, absent = free_addresses(3)
    start(other, absent)
    for arguments in ({}, {"join": other}):
        with ReplicatedDict(tmp_path / "node", address=own, timeout=60, **arguments) as d:
            d.increment("starts")
            starts = d["starts"]
    assert starts == 2


def test_a_node_whose_join_was_interrupted_never_creates_a_cluster(start, tmp_path):
    """After an attempt with `join=` has timed out, the node doesn't create a cluster of its own with `discover=`."""
    own, member = free_addresses(2)
    with pytest.raises(NotCommitted):
        ReplicatedDict(tmp_path / "node", address=own, join=member, timeout=0.05)
    assert_waits_for(start(own, own, "node", voter_count=1), "has begun to join")


@pytest.mark.slow
def test_two_clusters_that_meet_keep_their_data_and_get_no_new_node(start, caplog, monkeypatch):
    """If `discover=` finds two clusters, both keep their data, and a new node joins neither. The log, the status, the
    command and the metrics report the conflict until one cluster is stopped."""
    monkeypatch.setattr(discovery, "MEMBER_INTERVAL", 0.1)
    first, second, third = free_addresses(3)
    listed = [first]
    nodes = [start(first, lambda: listed, voter_count=1), start(second, second, voter_count=1)]
    for number, d in enumerate(nodes):
        d["key"] = number
    listed.append(second)  # only one of them lists the other

    def nodes_that_logged_the_conflict():
        errors = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
        return {text.partition(": ")[0] for text in errors if "finds different clusters" in text}

    # A third node finds both clusters.
    assert_waits_for(new := start(third, listed, voter_count=1), first, second, "joins neither")
    wait_until(lambda: nodes_that_logged_the_conflict() == {first, second, third}, "all log an error")
    assert [(d["key"], len(d.members())) for d in nodes] == [(0, 1), (1, 1)]
    expected = [(second,), (first,), tuple(sorted([first, second]))]
    wait_until(lambda: [d.status().other_cluster for d in (*nodes, new)] == expected, "all report the other cluster")
    assert f"a second cluster was found at {second}" in run("members", "--node", first).stdout
    assert {each.name: each for each in Collector(nodes[1]).collect()}["replidict_other_cluster"].samples[0].value == 1

    # With one cluster stopped, the new node joins the other.
    nodes[1].close()  # as the error advises; its address stays in the list
    assert_one_cluster([nodes[0], new])
    wait_until(lambda: nodes[0].status().other_cluster == new.status().other_cluster == (), "nobody reports it")


@pytest.mark.slow
def test_an_old_node_that_returns_after_a_recovery_is_not_taken_for_a_second_cluster(start, tmp_path, caplog):
    """If an old member returns after its peer was recovered, it stops. The log explains the recovery, and doesn't ask
    the operator to choose between two clusters."""
    addresses = sorted(free_addresses(2))  # the greater address calls first
    survivor, old = addresses
    with start(survivor, addresses, "survivor", voter_count=2) as d, start(old, addresses, voter_count=2) as other:
        assert_one_cluster([d, other])
    assert run("recover", str(tmp_path / "survivor"), "--yes").returncode == 0
    start(survivor, addresses, "survivor", voter_count=2)
    other = start(old, addresses, voter_count=2)
    wait_until(lambda: other.status().role == "removed", "it has stopped")
    wait_until(lambda: f"from which {survivor} was recovered" in caplog.text, "its refusal is logged")
    assert "Decide which one to keep" not in caplog.text and "address= and peers=" not in caplog.text


@pytest.mark.slow
def test_a_node_that_an_operator_removed_stays_out_until_it_is_emptied(start):
    """A node that was removed with `remove_peer` doesn't rejoin through `discover=`, unless it has an empty
    directory."""
    addresses = free_addresses(2)
    first, second = addresses
    d = start(first, first, voter_count=1, options=STEADY)
    assert_one_cluster([d])
    assert_one_cluster([d, other := start(second, addresses, voter_count=1)])
    d.remove_peer(second)
    wait_until(lambda: other.status().role == "removed", "it has stopped")
    other.close()
    with pytest.raises(RemovedError):
        start(second, addresses, voter_count=1)
    assert_one_cluster([d, start(second, addresses, "emptied", voter_count=1)])


@pytest.mark.slow
def test_a_member_that_knows_none_of_the_current_members_finds_them(start, tmp_path):
    """A member that returns after all the members that it knew have left finds the current ones with `discover=`. Here
    it learns from them that it was removed."""
    first, reader_address, last = free_addresses(3)
    with ReplicatedDict(tmp_path / "first", address=first, timeout=60) as d:
        with start(reader_address, first, voter=False) as reader:
            assert_one_cluster([d, reader])
        assert_one_cluster([d, new := start(last, first)])
        wait_until(lambda: sum(member.voter for member in new.members()) == 2, "the new node votes")
        new.remove_peer(reader_address)
        new.remove_peer(first)
    reader = start(reader_address, last, voter=False)
    wait_until(lambda: reader.status().role == "removed", "it has stopped")


@pytest.mark.exhaustive
def test_a_node_joins_a_cluster_of_the_previous_release(start, tmp_path):
    """A node with `discover=` joins a cluster of the oldest supported release, gets its data, and leaves its feature
    level as it is."""
    addresses = free_addresses(2)
    old, new = addresses
    member = Process(tmp_path / "old", old)
    member.tree = old_release.sources(OLDEST.version)
    try:
        member.start().do("set", "key", "old")
        d = start(new, addresses)
        assert d.get("key", linearizable=True) == "old"
        assert d.status().feature_level == OLDEST.level
    finally:
        member.kill()


@pytest.mark.slow
def test_asyncio_and_uris_take_the_same_arguments(tmp_path):
    """`discover=` and `voter_count=` can be parsed from the text of a URL, and `replidict.aio.open` accepts them."""
    [address] = free_addresses(1)
    arguments = {name: argument_of(name, text) for name, text in [("discover", f"{address},"), ("voter_count", "1")]}

    async def main():
        async with replidict.aio.open(tmp_path, address=address, timeout=60, **arguments) as a:
            await a.set("key", 1)
            return a.status().voter_count

    assert asyncio.run(main()) == 1


A = "127.0.0.1:7001"
B = "127.0.0.1:7002"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"discover": B, "peers": [B]}, "leave out peers= and join="),
        ({"discover": B, "peers": [A]}, "leave out peers= and join="),
        ({"discover": B, "join": B}, "leave out peers= and join="),
        ({"discover": B, "address": None}, "needs address="),
        ({"discover": []}, "at least one address"),
        ({"discover": ""}, "at least one address"),
        ({"discover": "dict.internal"}, "must end in a port"),
        ({"discover": 7000}, "is not 'host:port'"),
        ({"discover": (f"host:{port}" for port in count(1))}, "more than 256"),
        ({"discover": B, "voter_count": 0}, "from 1 to 256"),
        ({"discover": B, "voter_count": True}, "from 1 to 256"),
        ({"voter_count": 3}, "no effect without discover="),
    ],
)
def test_wrong_arguments_are_refused_before_anything_is_created(tmp_path, arguments, message):
    with pytest.raises(ValueError, match=message):
        ReplicatedDict(tmp_path / "node", **{"address": A, **arguments})
    assert not (tmp_path / "node").exists()


def test_a_coroutine_function_is_refused(tmp_path):
    async def discover():
        return [B]

    with pytest.raises(TypeError, match="coroutine function"):
        ReplicatedDict(tmp_path, address=A, discover=discover)


def test_one_name_that_fails_leaves_the_others_usable(names):
    names["good.test"] = ["127.0.0.2", "127.0.0.1"]
    found, problem = discover_source.resolve(lambda: ["good.test:7001", "bad.test:7001", "localhost:7002"], A)
    assert found == ["127.0.0.2:7001", "localhost:7002"]
    assert "'bad.test' can't be resolved" in problem
