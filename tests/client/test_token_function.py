"""Connecting with a function as `token=`, and with a `copy=` that the token doesn't allow."""

import os
import sys

import pytest

from replidict import AccessDenied, ReplicatedDict, SecurityError
from tests.support.clusters import QUICK, cluster, wait_until
from tests.support.concurrency import in_child
from tests.support.wire import SECRET


@pytest.fixture
def node(tmp_path):
    with cluster(tmp_path, 1, secret=SECRET, options=QUICK, timeout=60) as (node,):
        node.update({"old/key": 1, "new/key": 2})
        yield node


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="there is no fork")
def test_a_forked_child_reads_the_token_again(node, tmp_path):
    """If `token=` is a function that reads a file, a forked child calls it again, and gets the rights of the new token,
    even after the parent's token was revoked. If the file is missing, the child keeps the parent's token."""
    (file := tmp_path / "token").write_text(f" {node.create_token('old', read='old/')}\n")
    with ReplicatedDict.connect(node.status().address, token=file.read_text, timeout=60) as d:
        os.remove(file)
        assert "old/key" in in_child(d.snapshot)
        file.write_text(node.create_token("new", read="new/"))
        assert in_child(lambda: list(d.aio)) == "['new/key']" and list(d) == ["old/key"]
        node.revoke_token("old")
        wait_until(lambda: d.status().role == "stopped", "the parent's dict has stopped")
        assert in_child(lambda: d["new/key"]) == "2"
        for read in (
            lambda: d["old/key"],
            lambda: d.versioned("old/key"),
            lambda: d.stream("old/").read(),
            lambda: d.transact(lambda t: t.get("old/key")),
            lambda: d.watch("old/key"),
        ):
            assert "may not read" in in_child(read)


def test_a_function_that_gives_no_token(node, tmp_path):
    """If the function given as `token=` raises an error or returns something that is not a token, `connect` says why,
    and doesn't show the returned text."""
    with pytest.raises(SecurityError, match=r"function given as token= .*FileNotFoundError.*missing"):
        ReplicatedDict.connect(node.status().address, token=(tmp_path / "missing").read_text)
    with pytest.raises(ValueError, match="not an access token") as caught:
        ReplicatedDict.connect(node.status().address, token=lambda: SECRET)
    assert SECRET not in str(caught.value)


def test_copy_needs_the_right_to_read(node):
    """`connect` refuses a `copy=` prefix of which the token may read nothing. It accepts one of which the token may
    read a part."""
    address = node.status().address
    token = node.create_token("app", read="old/k", partial=True)
    with pytest.raises(AccessDenied, match=r"'app' may not read any keys that begin with 'new/'.*copy="):
        ReplicatedDict.connect(address, token=token, copy=["old/", "new/"], timeout=60)
    with ReplicatedDict.connect(address, token=token, copy="old/", timeout=60) as d:
        assert list(d) == ["old/key"]
