"""`replidict keys` lists the dict as it was at one moment."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from replidict.cli import spooling
from replidict.cli.main import main
from replidict.messages import client_messages as msg
from replidict.node.serving import request_handler
from tests.support.clusters import cluster, wait_until
from tests.support.command import run, stdout_of

SECRET = "a secret that is long enough"


@pytest.mark.slow
@pytest.mark.parametrize("with_token", [False, True])
@pytest.mark.parametrize("options", [[], ["--local"], ["--after", "a", "--limit", "5"]])
def test_a_transaction_during_the_listing_is_not_shown(tmp_path, monkeypatch, options, with_token):
    """The node has read the first value when a transaction changes, deletes and adds keys. A token's prefixes are read
    from the same snapshot."""
    with cluster(tmp_path, 1, secret=SECRET, timeout=30) as (node,):
        node.update({"a/1": 100, "z/1": 0, "z/2": 5})
        token = node.create_token("app", write=["a/", "z/"])
        credentials = {"REPLIDICT_TOKEN": token} if with_token else {"REPLIDICT_SECRET": SECRET}
        size_of = request_handler.size_of

        def write_meanwhile(entry):
            if "z/2" in node:
                with node.transaction() as t:
                    t.update({"a/1": 0, "z/1": 100, "z/3": t.pop("z/2")})
            return size_of(entry)

        monkeypatch.setattr(request_handler, "size_of", write_meanwhile)
        assert stdout_of(node, "keys", "--values", *options, **credentials) == "a/1\t100\nz/1\t0\nz/2\t5\n"
        assert node["z/1"] == 100


def test_a_list_of_several_requests_says_so(tmp_path, monkeypatch):
    """Only one request is answered from one snapshot."""
    monkeypatch.setattr(msg, "PAGE_MAX", 2)
    with cluster(tmp_path, 1, timeout=30) as (node,):
        node.update(a=1, b=2, c=3)
        done = run(node, "keys", "--values")
        assert done.stdout == "a\t1\nb\t2\nc\t3\n" and "after these 2 are from a later moment" in done.stderr
        assert not run(node, "keys", "--limit", "2").stderr


@pytest.mark.slow
def test_a_pager_that_pauses_misses_no_key(tmp_path, monkeypatch):
    """While nobody reads its output, `keys` goes on reading the node's answer, so the node has no reason to disconnect
    it."""
    monkeypatch.setattr(spooling, "PIPE_TIMEOUT", 0.01)
    ours, theirs = os.pipe()
    finish = spooling.Output.finish
    finishing = []
    monkeypatch.setattr(spooling.Output, "finish", lambda output: (finishing.append(True), finish(output)))
    with cluster(tmp_path, 1, timeout=30) as (node,), ThreadPoolExecutor(1) as pool, open(ours) as pager:
        node.update(dict.fromkeys(range(30), "x" * 1000000))  # more than the sockets hold

        def list_keys():
            with open(theirs, "w") as standard:
                monkeypatch.setattr(sys, "stdout", standard)
                main.main(["keys", "--values", "--node", node.status().address], standalone_mode=False)

        listing = pool.submit(list_keys)
        wait_until(lambda: finishing, "it has the whole answer")
        assert [int(line.partition("\t")[0]) for line in pager] == list(range(30))
        listing.result()
