"""A node enforces a token against a client that speaks the protocol itself, and ends it on every member."""

import dataclasses
import logging
import threading
from contextlib import ExitStack
from itertools import count
from typing import get_args

import pytest

from replidict import AccessDenied, Archive, EncodingError, Options, ReplicatedDict, ReplidictError
from replidict.calls import token_answers
from replidict.fsm import commands as cmd
from replidict.fsm.access import guard
from replidict.fsm.access.rights import TRANSACT_LOCK, Access, lock_of
from replidict.fsm.access.work import BATCH_WORK
from replidict.fsm.key_range import KeyRange
from replidict.fsm.values import equality
from replidict.fsm.values.codec import encode, encode_key
from replidict.fsm.values.decoding import has_more_parts
from replidict.messages import copy_messages as msg
from replidict.messages import effects as fx
from replidict.messages import queries as q
from replidict.node.serving import token_feed
from replidict.node.serving.effect_feed import TRANSACT_LOCKS_MAX
from replidict.node.serving.token_holders import MESSAGE_PARTS, MESSAGES, QUERY_PARTS, is_value
from replidict.security.tokens import parse_token
from replidict.version import THIS
from tests.support.clusters import QUICK, cluster, free_addresses, leader_of, node_of, standing_still, wait_until
from tests.support.command import run
from tests.support.concurrency import in_child
from tests.support.internals import copy_of, runner_of
from tests.support.tiers import EFFORT
from tests.support.token_holder import Generator, Holder
from tests.support.wire import SECRET

CANARY = "c4n4ry"
EVERYTHING = msg.Subscribe([msg.Watched(1, None, None, 0)], [], [b""])


@pytest.fixture
def node(tmp_path):
    [address] = free_addresses(1)
    with ReplicatedDict(tmp_path / "node", address=address, secret=SECRET, options=QUICK) as d:
        yield d


@pytest.fixture
def token(node):
    return node.create_token("app", read="flags/", write="own/")


def connect(node, token, **arguments):
    return ReplicatedDict.connect(node.status().address, token=token, **arguments)


def holder_of(node, token):
    """Return a raw client that holds the token and sends protocol messages itself."""
    return Holder(node.status().address, token)


def test_every_query_and_message_declares_what_it_touches():
    """The tables by which tokens are checked have a row for every type of query and message."""
    assert token_answers.TOUCHES.keys() == set(get_args(q.Query))
    assert MESSAGES.keys() == set(get_args(msg.FromConnected))


def test_no_query_of_a_token_falls_through(d, monkeypatch):
    """A token's query is refused if it has no rule, or if its rule neither checks nor filters anything."""
    access = Access("app", ("own/",), ())

    # Make the rule for `Pairs` answer without filtering, and remove the rule for `Count`.
    rules = token_answers.TOUCHES
    monkeypatch.setitem(rules, q.Pairs, rules[q.Pairs]._replace(answer=token_answers._answer_in_full))
    monkeypatch.delitem(rules, q.Count)
    for query in (q.Pairs(None), q.Count(b"")):
        with pytest.raises(AccessDenied):
            token_answers.answer_for(access, copy_of(d), query)


def test_an_operation_above_the_feature_level_does_not_reach_the_log(tmp_path, monkeypatch):
    """A member of an earlier release would stop at it. The rest of its batch is applied."""
    [address] = free_addresses(1)
    options = dataclasses.replace(QUICK, max_feature_level=8)
    for kind in (cmd.SetQuota, cmd.DatedPut):
        monkeypatch.setattr(kind, "level", 9)
    put = cmd.Put(encode_key("own/a"), encode(1))
    too_new = [
        cmd.SetQuota("own/", 1, False),
        cmd.Fenced("own/l", 1, cmd.Transact([], [cmd.DatedPut(put, 1, None, 1)])),
    ]
    with (
        ReplicatedDict(tmp_path, address=address, secret=SECRET, options=options) as node,
        holder_of(node, node.create_token("app", write="own/")) as holder,
    ):
        holder.connect(EVERYTHING).open_session()
        refusal = "NotCommitted: the cluster has not reached feature level 9"
        assert holder.write(*too_new, put) == [refusal, refusal, 1]


def test_tokens_are_created_listed_and_revoked(any_dict):
    """`tokens()` lists the tokens, and a sub-dict's token stays under its prefix. Invalid arguments are refused, and a
    name is taken until its token is revoked."""
    d = any_dict
    first = d.create_token("web", read=["flags/", "config/"], write="web/")
    d.sub("team/").create_token("ci", write=["", "builds/"], ttl=3600)
    ci, web = d.tokens()
    assert (web.name, web.read, web.write, web.ttl) == ("web", ("flags/", "config/"), ("web/",), None)
    assert ci.write == ("team/", "team/builds/") and 3000 < ci.ttl <= 3601
    for arguments in ({"name": "web"}, {"name": ""}, {"name": "x", "read": [1]}, {"name": "x", "ttl": 0}):
        with pytest.raises(ValueError):
            d.create_token(**arguments)
    assert d.revoke_token("web") and not d.revoke_token("web") and d.create_token("web") != first
    assert len(d) == d.revision == 0  # tokens are not keys, and use no revision


def test_the_copy_has_what_may_be_read(node, token):
    """A dict that connects with a token copies exactly the keys that it may read, and can list them after the node has
    stopped. The prefix "" also covers keys that are not strings."""
    node.update({"flags/a": 1, "other/a": 2, 7: 3})
    with connect(node, token) as d, connect(node, node.create_token("all", read="")) as everything:
        with node.lease(600) as lease, d.watch() as watch:
            node.update({"other/b": 4, 8: 5})
            node.set("flags/b", 6, lease=lease)
            assert [event.key for event in watch.next(60).events] == ["flags/b"] and 0 < d.ttl("flags/b") <= 601
            everything.barrier()
            assert dict(everything) == dict(node)
        d.barrier()
        node.close()
        assert dict(d) == {"flags/a": 1} and len(d) == 1 and d.scan() == [("flags/a", 1)] and everything[8] == 5


@pytest.mark.slow
def test_transactions_that_conflict_get_through(node, token):
    """A token's transaction commits in the end despite repeated conflicts, both on keys that it may write and on keys
    that it may only read."""
    node.update({"flags/n": 0, "own/n": 0})
    runs = []

    def body(t):
        runs.append(len(t.sub("o", partial=True)) + t["flags/n"])
        t["own/n"] += 1

        # Cause nine conflicts: four on the writable key, then five on the read-only one.
        if len(runs) < 10:
            other.increment("own/n" if len(runs) < 5 else "flags/n")
        other.increment("other/n")

    with connect(node, token, copy=False) as d, connect(node, node.create_token("other", write="")) as other:
        d.transact(body, timeout=120)
    assert len(runs) == 10 and node["own/n"] == 5


def test_a_refused_lease_fails_the_call_that_needs_it(node, token, monkeypatch):
    """If a token may open no more leases, each call that needs one raises `AccessDenied` instead of
    retrying forever."""
    monkeypatch.setattr(guard, "LEASES_MAX", 0)
    with connect(node, token) as d:
        for call in (d.lease, d.lock("own/a").acquire, d.queue("own/q/").get, lambda: d.register("own/a", 1)):
            with pytest.raises(AccessDenied, match="leases, which is the maximum"):
                call()


def test_a_holder_cannot_use_the_session_of_another_token(node, token):
    """It can neither write with the other token's rights, nor get a result by repeating that token's last batch."""
    node.update({"other/a": CANARY, "other/b": 1})
    machine = node_of(node).machine
    with connect(node, node.create_token("other", write="other/")) as other, holder_of(node, token) as holder:
        assert other.pop("other/a") == CANARY
        [number] = machine.coordination.tokens.owners
        last = machine.sessions[number].sequence
        holder.connect(EVERYTHING)
        for sequence in (last, last + 1):
            assert holder.write_as(number, sequence, cmd.Delete(encode_key("other/b"))) == "NO_SESSION"
        assert "other/b" in node and CANARY.encode() not in holder.received


def test_a_holder_never_gets_the_log_or_another_session(node, token):
    """A token's client can't follow the raw log, write in another program's session, see digests, or forward internal
    commands. It never receives another program's result."""
    node["other/a"] = CANARY
    assert node.pop("other/a") == CANARY
    [(number, session)] = node_of(node).machine.sessions.items()

    # Connecting without a subscription asks for the raw log.
    with holder_of(node, token) as holder:
        assert not holder.connect(None).messages and holder.connection.dead
    with holder_of(node, token) as holder:
        holder.connect(EVERYTHING)

        # Writes in the other program's session are refused, whether they repeat its last batch or follow it.
        for sequence in (session.sequence, session.sequence + 1):
            assert holder.write_as(number, sequence, cmd.Clear()) == "NO_SESSION"

        # Neither the members nor the statuses have a digest.
        holder.send(msg.GetMembers(1))
        [member] = holder.until(lambda: [each for each in holder.messages if isinstance(each, msg.Reply)])[0].members
        statuses = [each.status for each in holder.messages if isinstance(each, msg.NodeStatus)]
        assert statuses and not any(each.digest for each in (member, *statuses)) and node.status().digest

        # `Tick` is an internal command.
        holder.send(msg.Forward(cmd.encode(cmd.Tick(2**60))))

        # The node ends the connection.
        assert holder.until(lambda: False) is None and CANARY.encode() not in holder.received


def test_a_holder_learns_nothing_of_the_leases_and_requests_of_others(node, token):
    """A token's client is not told the ids of other programs' leases and lock requests. If it knows them anyway, it can
    neither follow nor renew them, even on a second connection."""
    node.queue("other/q/").put(CANARY)
    node.queue("flags/q/").put(1)
    with node.lease(600) as lease, node.lock("flags/lock"), node.queue("other/q/").get(), node.queue("flags/q/").get():
        node.set("flags/a", 1, lease=lease)
        leases = [*node_of(node).leases.held]
        requests = node_of(node).locks.open
        with holder_of(node, token) as holder, holder_of(node, token) as side:
            holder.connect(EVERYTHING)

            # The client lists locks and running jobs. No id of a lease or request is among the bytes that it receives.
            assert holder.ask(q.Holders(None)).holders and holder.ask(q.Jobs("flags/q/", "running", 0, None))
            assert holder.effect(lambda each: isinstance(each, fx.Page)).rows[0].job.state == "running"
            assert not [each for each in (*leases, *dict(requests)) if each.to_bytes(8) in holder.received]

            # It subscribes to those ids anyway, and gets only empty answers.
            holder.send(msg.Subscribe([], [], [], leases[-1:], requests))
            for request, _ in requests:
                assert holder.effect(lambda each: isinstance(each, fx.Standing)) == fx.Standing(request)

            # It tries to renew the leases on a second connection, and none is renewed.
            side.send(msg.Renew(0.0, leases))
            assert side.until(lambda: side.messages) == [msg.Renewed(0.0, [])]
            assert CANARY.encode() not in holder.received


def test_keys_and_values_that_no_program_could_read_are_refused(node, token):
    """In a token's batch, writes with malformed or oversized keys or values fail with `EncodingError`. The valid write
    in the same batch is applied."""
    key = encode_key("own/a")
    value = encode(1)
    options = Options()

    # Malformed: a value with an invalid byte, a truncated value, a key in a longer encoding than necessary, an empty
    # value, and a value that is nested too deeply.
    bad = [cmd.Put(key, b"\xc1"), cmd.Update([(key, b"\x92\x01")]), cmd.Put(b"\xd9\x05own/a", value)]
    bad += [cmd.Transact([], [cmd.Enqueue(cmd.Append("own/s/", b"", None))]), cmd.Put(key, b"\x91" * 2**19)]

    # Oversized: a key and a value.
    bad += [cmd.Put(encode_key("own/" * options.max_key_bytes), value), cmd.Put(key, encode(bytes(2**22 + 1000)))]
    with holder_of(node, token) as holder:
        holder.connect(EVERYTHING).open_session()
        *refused, revision = holder.write(*bad, cmd.Put(key, value))
    assert all(each.startswith("EncodingError") for each in refused) and revision == 1 and dict(node) == {"own/a": 1}


def test_one_entry_has_only_a_few_searches_of_all_keys(node, token):
    """A connected dict spreads many prefix deletions over several batches, because each one searches all keys. A raw
    client that sends them in one batch is disconnected."""
    clear = cmd.DeletePrefix("own/")
    with connect(node, token) as d:
        # Queue 200 deletions while the dict's thread is paused, so that they would all fit into one batch.
        with standing_still(d):
            futures = [runner_of(d).futures.submit(clear, 4, 60, None) for _ in range(200)]
        assert [future.result(60) for future in futures] == [0] * 200

    # `write` returns None if the node ends the connection.
    with holder_of(node, token) as holder:
        holder.connect(EVERYTHING).open_session()
        assert holder.write(*[clear] * 200) is None


@pytest.mark.slow
def test_one_call_names_a_limited_number_of_keys(node, token):
    """A token's transaction or query that names too many keys is refused, and the connection stays usable. A long key
    that is not a string counts as many keys."""
    # Three long tuples or 6001 ints are too many for a transaction. Long strings count as one key each.
    with connect(node, node.create_token("all", write=""), copy=False) as d:
        for refused in ({(n, bytes(4000)): 1 for n in range(3)}, dict.fromkeys(range(6001))):
            with pytest.raises(EncodingError, match="at most 6,000 keys"):
                d.transact(lambda t, refused=refused: t.update(refused))
        d.update({"x" * 60_000 + str(n): 1 for n in range(7)})

    # Queries have a higher limit.
    with holder_of(node, token) as holder:
        holder.connect(msg.Subscribe([], []))
        for many in (guard.QUERY_KEYS_MAX + 1, QUERY_PARTS):
            assert "at most 100,000 keys" in holder.ask(q.Find([encode_key(1)] * many)).error[1]
    assert len(node) == 7


@pytest.mark.slow
@pytest.mark.parametrize("keys", [[*map(str, range(6001))], [(n, bytes(4080)) for n in range(3)]], ids=["many", "long"])
def test_calls_that_need_not_be_atomic_are_split(node, keys):
    """With a token, `update`, `set_many` and `delete_many` split keys that exceed the limit of one batch into several
    writes. Each write is one revision."""
    with connect(node, node.create_token("all", write=""), copy=False) as d:
        d.update(dict.fromkeys(keys, 1))
        assert d.revision == 2
        d.set_many(dict.fromkeys(keys, 2), ttl=3600)
        assert d.delete_many(keys) == len(keys)


@pytest.mark.slow
def test_a_forked_child_keeps_to_the_limits_of_a_batch(node, token):
    """In a forked child, a token's `set_many` still splits too many keys into two batches. Otherwise the node would
    disconnect the child at every attempt."""
    pairs = {f"own/{n}": 1 for n in range(6001)}
    with connect(node, token, copy=False) as d:
        assert in_child(lambda: d.set_many(pairs, timeout=30)) == "2"


def test_a_token_reverts_and_imports_keys_that_count_as_several(node, tmp_path):
    """With a token, `revert` and the `import` command succeed for long tuple keys, each of which counts as many keys
    towards the limit of a batch."""
    token = node.create_token("all", write="")
    content = {(n, bytes(4000)): n for n in range(3)}
    node.update(content)
    past = Archive(tmp_path / "node").at()
    file = tmp_path / "export"
    file.write_text(run(node, "export", REPLIDICT_TOKEN=token).stdout)
    node.clear()
    with connect(node, token, copy=False) as d:
        assert d.revert(past).added == 3
    node.clear()
    assert run(node, "import", str(file), REPLIDICT_TOKEN=token).exit_code == 0
    assert dict(node) == content


def test_a_node_decodes_no_long_key_that_is_not_text(node, monkeypatch):
    """The node refuses a token's call with a long key that is neither a string nor bytes, without decoding the key,
    which could take most of a second. The connection stays usable."""
    token = node.create_token("all", write="")
    key = (1.5, 2**40_000)
    with connect(node, token, copy=False) as d, holder_of(node, token) as holder:
        for call in (d.get, d.watch, d.delete):
            with pytest.raises(ReplidictError, match="over 4,096 bytes"):
                call(key)

        # Long strings and bytes are allowed.
        d.update(dict.fromkeys([bytes(5000), "x" * 5000, "\ud800" * 5000], 1))
        monkeypatch.delattr(equality, "_Comparables")  # from here on, decoding a key for comparison would fail

        # A raw client uses the key in a watch, a pin, a write and a query.
        encoded = encode_key(key)
        holder.connect(msg.Subscribe([msg.Watched(1, encoded, None, 0)], [(2, encoded)])).open_session()
        assert "over 4,096 bytes" in holder.write(cmd.Delete(encoded))[0]
        assert "over 4,096 bytes" in holder.ask(q.Find([encoded])).error[1]
        monkeypatch.undo()


def test_equal_keys_get_one_row(node):
    """A query that names the same key several times (0, 0.0, False) gets one row. Otherwise a short query could ask for
    thousands of copies of a large value."""
    node[0] = 1
    with holder_of(node, node.create_token("reader", read="")) as holder:
        assert len(holder.connect(EVERYTHING).ask(q.Find([*map(encode_key, (0, 0.0, False, 0))])).rows) == 1


def forwarded(*operations):
    """Return the message that forwards these operations to the node as one batch."""
    return msg.Forward(cmd.encode(cmd.Batch(2**40, 1, 0, list(operations))))


TOO_MUCH = {
    "numbers": lambda: msg.Cancel([1] * MESSAGE_PARTS),
    "parts of a command": lambda: forwarded(cmd.DestroyEntries("own/", True, [1] * MESSAGE_PARTS, None)),
    "keys": lambda: forwarded(cmd.Update([(encode_key("own/a"), b"\1")] * (BATCH_WORK + 1))),
    "comparisons": lambda: forwarded(*[cmd.CompareAndSet(encode_key("own/a"), b"\1", b"\1")] * 200),
    "prefixes": lambda: msg.Subscribe([], [], [b"own/"] * (token_feed.WATCHES_MAX + 1)),
    "durations": lambda: msg.Report(0, dict.fromkeys(range(5000), 1), 0),
    "leases to renew": lambda: msg.Renew(0.0, [*range(1, 15_000)]),
    "leases to follow": lambda: msg.Subscribe([], [], [], [*range(1, 15_000)]),
    "requests to follow": lambda: msg.Subscribe([], [], [], [], [(n, None) for n in range(1, 15_000)]),
}


@pytest.mark.parametrize("what", TOO_MUCH)
@pytest.mark.slow
def test_a_message_that_would_hold_up_the_node_ends_the_connection(node, token, what):
    """The node disconnects a token's client that sends a message with too many elements. Tiny elements take far more
    time and memory than their size suggests."""
    with holder_of(node, token) as holder:
        holder.connect(EVERYTHING).send(TOO_MUCH[what]())

        # None means that the connection has ended
        assert holder.ask(q.NOTHING_BUT_ORDER) is None


@pytest.mark.parametrize("by_writing", [True, False])
def test_ids_do_not_pile_up_between_two_updates(node, token, monkeypatch, by_writing):
    """The node disconnects a token's client that names more than `IDS_MAX` lease ids between two updates. The count
    starts again after each update."""
    monkeypatch.setattr(token_feed, "IDS_MAX", 3)
    with holder_of(node, token) as holder:
        holder.connect(EVERYTHING).open_session()

        # Two writes of three ids each are fine, because an update answers each.
        for first in (1, 4):
            assert holder.write(*(cmd.OpenLease(first + n, 600_000) for n in range(3))) == [True] * 3

        # Four ids at once end the connection, so that the next query gets no answer.
        leases = [7, 8, 9, 10]
        batch = cmd.Batch(holder.session, 3, 0, [cmd.OpenLease(lease, 600_000) for lease in leases])
        holder.send(msg.Forward(cmd.encode(batch)) if by_writing else msg.Subscribe([], [], [], leases))
        assert holder.ask(q.NOTHING_BUT_ORDER) is None


def test_the_ids_of_a_resent_batch_count_once(node, token, monkeypatch):
    """A program resends its batches whenever the leader changes. The lease ids in a resent batch count only once
    towards `IDS_MAX`, so the connection stays open."""
    monkeypatch.setattr(token_feed, "IDS_MAX", 3)
    with holder_of(node, token) as holder:
        holder.connect(EVERYTHING).open_session()

        # This batch stays pending, because batch 1 was never sent.
        batch = cmd.Batch(holder.session, 2, 0, [cmd.OpenLease(lease, 600_000) for lease in (1, 2)])
        with standing_still(node):
            for _ in range(3):
                holder.send(msg.Forward(cmd.encode(batch)))
        assert holder.ask(q.NOTHING_BUT_ORDER) is not None


@pytest.mark.slow
def test_a_program_reconnects_however_many_leases_it_has_asked_for(node, token, tmp_path, monkeypatch):
    """A program that has asked for more leases than `IDS_MAX` while its node was down can still reconnect. It keeps its
    old lease, and all the new ones are granted."""
    monkeypatch.setattr("replidict.node.serving.token_holders.IDS_MAX", 3)
    monkeypatch.setattr("replidict.client.partial_copy.LEASES_MAX", 2)
    address = node.status().address
    with connect(node, token) as d:
        first = d.lease(600)
        node.close()
        asked = [copy_of(d).leases.ask(600)[0] for _ in range(5)]
        with ReplicatedDict(tmp_path / "node", address=address, secret=SECRET, options=QUICK):
            wait_until(lambda: all(lease.granted for lease in asked), "the leases are granted")
            d.barrier()
            assert not any(lease.lost.is_set() for lease in (first, *asked))
            d.close()


def test_a_program_refuses_a_request_beyond_the_limit_itself(node, token, monkeypatch):
    """A program with a token raises `AccessDenied` itself if it would hold or await too many locks. Otherwise it could
    have more requests than a node lets it name when it reconnects."""
    monkeypatch.setattr("replidict.local_copy.locks.REQUESTS_MAX", 2)
    with connect(node, token) as d, d.lock("own/a"):
        with d.lock("own/b"), pytest.raises(AccessDenied, match="holds or awaits 2 locks and jobs"):
            d.lock("own/c").acquire()
        with d.lock("own/c"):
            pass


@pytest.mark.parametrize("part", [1, -1, 300, 2**40, 1.5, None, "x" * 9, "x" * 300, bytes(9), 2**70, [], {}])
def test_parts_are_counted_without_decoding(part):
    """`has_more_parts` counts an encoded list of 20 elements as 21 parts: one for the list, and one for
    each element."""
    data = encode([part] * 20)
    assert has_more_parts(data, 20) and not has_more_parts(data, 21)


def test_a_node_does_not_decode_a_value_to_check_it():
    """`is_value` checks only the structure, because decoding can take seconds. So it accepts an unknown MessagePack
    extension, which decoding would reject."""
    assert is_value(b"\xd4\x63\x00")


def test_other_processes_hear_of_only_a_few_locks_of_transactions(node, token):
    """A token's process is told of at most `TRANSACT_LOCKS_MAX` transaction locks, and of none with a very long name.
    Otherwise another token could make every update megabytes long."""
    # Twice as many names of transaction locks as are reported, and a very long one before them.
    names = [lock_of(f"own/{n}") for n in range(2 * TRANSACT_LOCKS_MAX)]
    names.insert(0, f"{TRANSACT_LOCK} 'own/{'x' * 900}'")
    with connect(node, node.create_token("all", write=""), copy=False) as d, holder_of(node, token) as holder:
        # One token's client acquires them all under one lease. `d` is the other token's process.
        holder.connect(EVERYTHING).open_session()
        requests = [cmd.Acquire(name, n, 1, False, 0, True, "", "") for n, name in enumerate(names, 1)]
        holder.write(cmd.OpenLease(1, 600_000), *requests)
        d["own/a"] = 1
        assert len(copy_of(d).lock_names) == TRANSACT_LOCKS_MAX and names[0] not in copy_of(d).lock_names


def test_revert_is_refused_whole(node, token, tmp_path):
    """`revert` needs a token that covers the whole dict or sub-dict, because keys that the token can't see would seem
    to be missing."""
    node["other/a"] = 1
    past = Archive(node.backup(tmp_path / "backup").path).at()
    with connect(node, token) as d:
        d["own/new"] = 1
        for view, dry_run in ((d, False), (d, True), (d.sub("flags/"), False)):
            with pytest.raises(AccessDenied, match="all keys"):
                view.revert(past, dry_run=dry_run)
        assert d.sub("flags/").revert(past, dry_run=True) == (0, 0, 0) and d.sub("own/").revert(past).deleted == 1


def test_checking_ranges_takes_a_limited_share_of_the_node(node, token, monkeypatch):
    """When a token has used up its CPU time for checking key ranges, its next such query times out. Its other queries
    are still answered."""
    # Each check seems to take 1000 seconds.
    monkeypatch.setattr(token_feed, "thread_time", count(step=1000).__next__)

    # This query has the node check the range of keys that begin with "o". `NOTHING_BUT_ORDER` is an empty query.
    query = q.Find([], q.Expected([], None, [(KeyRange("o"), 0, 0)]))
    with holder_of(node, token) as holder:
        first, second, plain = map(holder.connect(EVERYTHING).ask, (query, query, q.NOTHING_BUT_ORDER))
    assert first.error is plain.error is first.changed is None and second.error[0] == "ReadTimeout"


def test_compare_and_set_of_a_large_value(node, token):
    """With a token, `compare_and_set` matches a large value that is equal but encoded differently. The program compares
    it, because the state machine would only compare the bytes."""
    node["own/a"] = {"n": 1, "text": "x" * guard.COMPARED_MAX}
    with connect(node, token) as d:
        assert d.compare_and_set("own/a", {"text": "x" * guard.COMPARED_MAX, "n": 1.0}, 2)


FLOODS = {
    "watches": lambda n: msg.Subscribe([msg.Watched(n, None, b"own/" + bytes(1000), 0)], []),
    "queries": lambda n: msg.AskQuery(n, q.encode_query(q.Find([encode_key("own/large")])), False),
    "requests": lambda n: msg.Subscribe([], [], [], [], [(n, "x" * 1000)]),
    "sessions": lambda n: msg.Forward(cmd.encode(cmd.OpenSession(n.to_bytes(16)))),
}


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("flood", FLOODS)
def test_a_holder_that_never_reads_is_disconnected(node, token, monkeypatch, caplog, flood):
    """A token's client that floods the node and never reads is disconnected. The memory that it used is free again, and
    the token's other processes keep working."""
    monkeypatch.setattr(token_feed, "ALLOWANCE_BYTES", 2**19)
    node.update({f"own/{name}": bytes(2**22 - 100) for name in ("large", *"abcdefg")})
    with connect(node, token, copy=False) as d, holder_of(node, token) as holder:
        holder.send(msg.Connect(msg.VERSION, THIS.version, "", 0, False, 0.0, THIS.level, None, EVERYTHING))
        for number in range(2, 300):
            holder.send(FLOODS[flood](number))
        wait_until(lambda: "the token 'app' has exceeded a limit" in caplog.text, "the node refuses")
        [allowance] = runner_of(node)._connected._allowances.values()
        wait_until(lambda: allowance.used == 0, "the allowance is free")
        assert d.increment("own/n") == 1


@pytest.mark.slow
def test_only_a_few_processes_of_a_token_may_have_a_backlog(node, token, monkeypatch, caplog):
    """If too many processes of a token have a backlog of unsent data, the node disconnects a stalled one. The token's
    other processes keep working."""
    monkeypatch.setattr(token_feed, "BACKLOGS_MAX", 1)
    monkeypatch.setattr(token_feed, "STALLED", 0.2)
    node.update({f"own/{n}": bytes(2**22 - 100) for n in range(8)})
    with holder_of(node, token) as stalled:
        stalled.send(msg.Connect(msg.VERSION, THIS.version, "", 0, False, 0.0, THIS.level, None, EVERYTHING))
        with connect(node, token, copy=False, timeout=60) as d:
            wait_until(lambda: d.increment("own/n") and "a process doesn't read" in caplog.text, "it is disconnected")
            assert stalled.until(lambda: False) is None and d.increment("own/n")


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("seed", range(2 * EFFORT))
def test_random_messages(node, token, seed, caplog):
    """Whatever random messages a token's client sends, the node keeps running, nothing outside the token's prefix
    changes, and no hidden data is sent back."""
    node.update({"other/a": CANARY, f"other/{CANARY}": 1, 7: CANARY, None: CANARY, "flags/a": 1})
    node.queue("other/q/").put(CANARY, unique=CANARY)
    node.queue(f"other/{CANARY}/").put(1)
    with node.lock("other/lock", info=CANARY, ttl=600) as held, node.queue("other/q/", ttl=600).get() as job:
        before = dict(node)
        copy = node_of(node)

        # The generator also uses the real ids of other programs' leases, requests, sessions and lock tokens.
        generator = Generator(seed, [*copy.leases.held, *dict(copy.locks.open), *copy.machine.sessions, held.token])
        steps = 0

        # Each step sends random writes, a random query and perhaps a random message. If the node ends the connection,
        # the client connects again.
        while steps < 200:
            with holder_of(node, token) as holder:
                holder.connect(EVERYTHING).open_session()
                while steps < 200 and not holder.connection.dead:
                    steps += 1
                    node.set("other/a", CANARY)
                    operations = [generator.make(cmd.Operation) for _ in range(5)]
                    holder.write(cmd.OpenLease(1, 1000), *operations)
                    holder.ask(generator.make(q.Query), linearizable=steps % 2 == 0)
                    message = generator.make(cmd.Command if steps % 40 == 0 else msg.FromConnected)
                    if steps % 40 == 0:
                        holder.send(msg.Forward(cmd.encode(message)))
                    elif steps % 5 == 0 or not isinstance(message, msg.Connect | msg.Forward | msg.AskQuery):
                        holder.send(message)  # the others are almost always invalid, which ends the connection
                    holder.ask(q.NOTHING_BUT_ORDER)
                assert CANARY.encode() not in holder.received

        # The other program's keys, lock and job are untouched. The token's own values need not be decodable.
        assert {key: node[key] for key in node if not str(key).startswith("own/")} == before
        held.check()
        assert not job.lost.is_set() and len(node.members()) == len(node.tokens()) == 1 and node.revision > 220
    wait_until(lambda: not runner_of(node)._connected._processes, "the node has forgotten the connections")
    assert not copy.history.waiters.opened and not [each for each in caplog.records if each.levelno >= logging.ERROR]

    # The node's files are intact, too.
    address = node.status().address
    node.close()
    with ReplicatedDict(runner_of(node).path, address=address, secret=SECRET) as reopened:
        assert reopened["other/a"] == CANARY, "it has checked its digest, and read every row"


def stop_event(d):
    """Return an event that is set when the dict stops."""
    event = threading.Event()
    d.on_stop(lambda error: event.set())
    return event


@pytest.mark.slow
def test_a_write_after_the_revocation_is_known_to_be_refused(node):
    """A write right after its token was revoked raises `AccessDenied` and is not applied. Its outcome is never reported
    as unknown, even if it is in flight when the process hears of the revocation."""
    for _ in range(10):
        with connect(node, node.create_token("app", write="own/")) as d:
            d["own/a"] = 1
            node.revoke_token("app")
            with pytest.raises(AccessDenied, match="'app' was revoked"):
                d["own/b"] = 1
    assert "own/b" not in node


@pytest.mark.slow
def test_revocation_and_expiry_across_a_failover(tmp_path):
    """Processes keep their token's locks through a failover, and stop on every member when the token ends."""
    with cluster(tmp_path, secret=SECRET, options=QUICK) as nodes, ExitStack() as stack:
        old_leader = leader_of(nodes)
        survivors = [node for node in nodes if node is not old_leader]
        tokens = [
            old_leader.create_token("revoked", write="own/"),
            old_leader.create_token("expired", write="own/", ttl=3600),
        ]

        # For each token, connect one dict to each of the three nodes.
        revoked, expired = (
            [stack.enter_context(connect(n, token, timeout=60)) for n in (old_leader, *survivors)] for token in tokens
        )
        lock = revoked[0].lock("own/lock", ttl=600)
        assert lock.acquire(timeout=60)
        held = lock.held

        # The leader crashes. The lock is still held afterwards.
        runner_of(old_leader).close(farewell=False)
        leader_of(survivors)
        assert revoked[0].set("own/a", 1, fence=held)

        # Revoking one token stops only its own processes.
        assert survivors[0].revoke_token("revoked", timeout=60)
        assert all(stop_event(d).wait(60) for d in revoked) and held.lost.is_set()
        assert all(d.increment("own/n") for d in expired)

        def has_expired():
            """Move the cluster's clock past the other token's ttl of an hour. The argument is in milliseconds."""
            leader = node_of(leader_of(survivors))
            leader.call_and_wait(lambda: leader.cluster_clock.skip_to(3_700_000))
            return not leader.machine.coordination.tokens.by_id

        wait_until(has_expired, "an hour has passed")
        assert all(stop_event(d).wait(60) for d in expired)
        for d in revoked + expired:
            assert isinstance(copy_of(d).failure, AccessDenied)
            with pytest.raises(AccessDenied):
                d.get("own/a")
        assert survivors[1].tokens(timeout=60) == () and survivors[1].leader("own/lock") is None


@pytest.mark.slow
def test_the_token_itself_appears_nowhere(node, tmp_path, caplog):
    """The log names a token when it is created, refused and revoked, but no log line, repr or file contains the token
    itself. The token still works with a restored backup."""
    caplog.set_level(logging.DEBUG, "replidict")
    token = node.create_token("app", write="own/")
    with connect(node, token) as d:
        d["own/a"] = 1
        for _ in range(50):
            with pytest.raises(AccessDenied) as refusal:
                d["other/a"] = 1
        backup = node.backup(tmp_path / "backup").path
        shown = f"{refusal.value} {d!r} {d.aio!r} {d.status()} {node.tokens()} {parse_token(token)!r}"
        node.revoke_token("app")
    wait_until(lambda: "the token 'app' was revoked" in caplog.text, "it is logged")
    assert "the token 'app' was created" in caplog.text
    assert 1 <= caplog.text.count("refused: the token 'app' may not write the key 'other/a'") <= 20
    node.close()
    files = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert token[-20:] not in shown + caplog.text and token[-20:].encode() not in files
    [address] = free_addresses(1)
    ReplicatedDict.restore(backup, tmp_path / "restored", address=address)
    restored = ReplicatedDict(tmp_path / "restored", address=address, secret=SECRET + SECRET)
    with restored, connect(restored, token) as d:
        assert d.increment("own/a") == 2
