"""Every kind of request keeps to its token's rights, its conditions and the order of writes."""

from contextlib import nullcontext
from typing import get_args
from unittest import mock

import msgspec
import pytest

from replidict import AccessDenied, LockLost, Options, ReadTimeout
from replidict.fsm.access.rights import Access
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.waiting import Waiter
from replidict.messages import client_messages as msg
from replidict.node.serving.request_access import TOUCHES, check_request
from tests.support.two_programs import HIDDEN, client_with, node_and_token

ACCESS = Access("app", ("flags/",), ("app/",))
KEY = encode_key("app/key")
ONE = encode(1)


@pytest.fixture
def served(tmp_path):
    """A node, and a client whose token has the rights of `ACCESS`."""
    with node_and_token(tmp_path) as (node, token), client_with(node, token) as client:
        yield node, client


def reads_of(name):
    return {
        msg.GetRequest: (encode_key(name), False),
        msg.WatchRequest: (encode_key(name), None, None),
        msg.ListJobsRequest: (name, None),
        msg.SetFencedRequest: (KEY, ONE, name, 1),  # reads the lock
    }


def writes_of(name):
    key = encode_key(name)
    entries = msg.encode_entries([msg.EncodedEntry(each, ONE) for each in (KEY, key, KEY)])
    return {
        msg.SetRequest: (key, ONE),
        msg.AddRequest: (key, ONE),
        msg.ReplaceRequest: (key, ONE, 1),
        msg.SetWithTtlRequest: (key, ONE, 600),
        msg.SetFencedRequest: (key, ONE, "app/lock", 1),
        msg.IncrementRequest: (key, ONE, ONE),
        msg.DeleteRequest: (key,),
        msg.DeleteIfRequest: (key, 1),
        msg.DeletePrefixRequest: (name,),
        msg.SetManyRequest: (entries,),
        msg.CheckEntriesRequest: (entries,),
        msg.CheckAccessRequest: (entries,),
        msg.BreakLockRequest: (name, 1),
        msg.ChangeJobRequest: (name, 1, "cancel"),
    }


LISTINGS = {
    msg.ListKeysRequest: ("", None, 100, False),
    msg.ListEntriesRequest: ("", None, 100, False),
    msg.ExportRequest: ("",),
    msg.ListQueuesRequest: (),
    msg.GetLocksRequest: (),
}


def answers_to(client, kind, fields):
    if issubclass(kind.answer, msg.PartialAnswer):
        return list(client.stream(kind, *fields))
    return [client.request(kind, *fields)]


@pytest.mark.parametrize(
    ("name", "may_read", "may_write"),
    [("app/a/", True, True), ("flags/a/", True, False), ("other/a/", False, False), ("app", False, False)],
)
def test_a_request_needs_the_right_to_all_that_it_names(name, may_read, may_write):
    for requests, is_allowed in ((reads_of(name), may_read), (writes_of(name), may_write)):
        for kind, fields in requests.items():
            with nullcontext() if is_allowed else pytest.raises(AccessDenied):
                check_request(ACCESS, kind(1, 60, *fields), Options())


def test_no_token_may_manage_the_cluster():
    public = msg.GetStatusRequest, msg.GetMembersRequest, msg.GetLimitsRequest
    everything = Access("all", ("",), ("",))
    for kind in {*get_args(msg.Request)} - {*reads_of(""), *writes_of(""), *LISTINGS, *public}:
        assert not all(map(everything.allows, TOUCHES[kind](None))), kind


def test_no_answer_shows_what_the_token_may_not_read(served):
    node, client = served
    for kind, fields in LISTINGS.items():
        shown = msgspec.msgpack.encode(answers_to(client, kind, fields))
        assert b"app/" in shown and HIDDEN.encode() not in shown and b"other/" not in shown, kind
    assert node.status().digest
    assert not client.request(msg.GetStatusRequest).status.digest
    assert not client.request(msg.GetMembersRequest).members[0].digest


def test_a_read_that_must_be_current_fails_without_a_leader(served):
    _, client = served
    reads = {
        msg.GetRequest: (KEY, True),
        msg.ListKeysRequest: ("", None, 100, True),
        msg.ListEntriesRequest: ("", None, 100, True),
        msg.ExportRequest: ("",),
        msg.ListJobsRequest: ("app/jobs/", None),
        msg.CheckEntriesRequest: (msg.encode_entries([]),),
    }
    with mock.patch.object(Waiter, "read_barrier", side_effect=ReadTimeout("there is no leader")):
        for kind, fields in reads.items():
            with pytest.raises(ReadTimeout, match="there is no leader"):
                answers_to(client, kind, fields)


def test_a_write_needs_both_its_condition_and_its_fence(served):
    node, client = served
    [token] = [lock.token for lock in node.locks() if lock.name == "app/lock"]
    outdated = node.set("app/key", "old")
    current = node.set("app/key", "new")
    for request in (
        (msg.AddRequest, KEY, ONE),
        (msg.ReplaceRequest, KEY, ONE, outdated),
        (msg.ReplaceRequest, KEY, ONE, 0),
        (msg.DeleteIfRequest, KEY, outdated),
        (msg.SetWithTtlRequest, KEY, ONE, 600, True),
        (msg.SetWithTtlRequest, KEY, ONE, 600, False, outdated),
        (msg.SetFencedRequest, KEY, ONE, "app/lock", token, None, True),
        (msg.SetFencedRequest, KEY, ONE, "app/lock", token, None, False, outdated),
        (msg.BreakLockRequest, "app/lock", token + 1),
    ):
        assert not client.request(*request).held, request

    assert client.request(msg.BreakLockRequest, "app/lock", token).held
    for ttl in (None, 600):
        for key, *conditions in ((KEY,), (encode_key("app/absent"), True), (KEY, False, current)):
            with pytest.raises(LockLost):
                client.request(msg.SetFencedRequest, key, ONE, "app/lock", token, ttl, *conditions)
    assert node["app/key"] == "new" and "app/absent" not in node


def test_only_the_last_part_of_a_large_write_ends_it_for_a_watch(served, monkeypatch):
    monkeypatch.setattr("replidict.node.serving.request_handler.PART_BYTES", 1)
    node, client = served
    node.update({"app/a": 1, "app/b": 2, "app/c": 3})
    parts = (each for each in client.stream(msg.WatchRequest, None, None, node.revision - 1) if each.events)
    assert [next(parts).last for _ in range(3)] == [False, False, True]
