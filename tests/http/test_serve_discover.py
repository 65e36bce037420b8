"""`replidict serve --discover`, in real processes that are killed."""

import json
import shutil
import signal

import pytest

from tests.support.clusters import wait_until
from tests.support.platforms import needs_many_loopbacks
from tests.support.serving import Serve, curl, free_ports, http_status, killed_at_exit, run, status, wait_until_ready

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive
@needs_many_loopbacks
def test_the_same_command_creates_joins_and_replaces_a_lost_disk(tmp_path):
    """Three nodes with the same `--discover` list wait for each other, and say for whom. They form one cluster although
    one is killed meanwhile. A node that has lost its disk rejoins with a new ID and gets the data."""
    port, *http = free_ports(4)
    addresses = [f"127.0.0.{number}:{port}" for number in (2, 3, 4)]
    urls = [f"http://localhost:{each}" for each in http]
    variables = {"REPLIDICT_DISCOVER": ",".join(addresses), "REPLIDICT_VOTER_COUNT": "3"}
    nodes = [
        Serve(tmp_path, f"n{n}", "--addr", addresses[n], "--http", f":{http[n]}", environment=variables)
        for n in range(3)
    ]
    first, second, third = nodes
    with killed_at_exit(nodes):
        first.start()
        second.start()
        wait_until(lambda: addresses[2] in curl(f"{urls[0]}/readyz"), "it says for whom it waits")
        assert (http_status(f"{urls[0]}/healthz"), http_status(f"{urls[0]}/readyz")) == (200, 503)
        assert addresses[2] in json.loads(curl(f"{urls[0]}/healthz"))["waiting_for"]
        assert addresses[2] in run("status", "--node", addresses[0]).stdout
        listed = run("members", "--node", addresses[0])
        assert listed.returncode == 1 and addresses[2] in listed.stderr
        third.start()
        first.end(signal.SIGKILL)  # at about the moment when the cluster is created
        first.start()
        for url in urls:
            wait_until_ready(url)
        assert http_status("-X", "PUT", "-d", "kept", f"{urls[0]}/kv/key") < 300
        old_node_id = status(urls[1])["node_id"]
        second.end(signal.SIGKILL)
        shutil.rmtree(tmp_path / "n1.replidict")
        second.start()
        wait_until_ready(urls[1])
        assert "kept" in curl(f"{urls[1]}/kv/key")
        assert status(urls[1])["node_id"] != old_node_id
        assert len({status(url)["cluster_id"] for url in urls}) == 1


def test_voter_count_needs_discover(tmp_path):
    done = run("serve", "--addr=localhost:1", "--http=:1", "--bootstrap", "--voter-count=3", cwd=tmp_path)
    assert done.returncode == 2 and "--voter-count goes with --discover" in done.stderr


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("other", ["--bootstrap", "--peer=localhost:2", "--join=localhost:2"])
def test_discover_excludes_the_other_ways_to_enter(tmp_path, other):
    done = run("serve", "--addr=localhost:1", "--http=:1", "--discover=localhost:2", other, cwd=tmp_path)
    assert done.returncode == 2 and "leave out --bootstrap, --peer and --join" in done.stderr
