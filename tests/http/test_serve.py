"""`replidict serve`, as users run it: with processes, curl and signals."""

import os
import re
import resource
import signal
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import trustme
from click.testing import CliRunner

from replidict import Options
from replidict.cli.main import main
from replidict.http import server
from replidict.storage.directory import FILE_NAME
from tests.support.clusters import wait_until
from tests.support.platforms import needs_linux
from tests.support.serving import (
    COMMAND,
    Serve,
    curl,
    environment,
    free_ports,
    http_status,
    killed_at_exit,
    leader_of,
    run,
    status,
    three_served_nodes,
    wait_until_ready,
)

pytestmark = pytest.mark.slow


@contextmanager
def solo(root: Path, *arguments: str, host: str = "") -> Iterator[tuple[Serve, int, str]]:
    """Start a node that creates a cluster, and serves HTTP on `host`. Yields the node, its Raft port and its URL."""
    raft, http = free_ports(2)
    node = Serve(root, "solo", "--addr", f"localhost:{raft}", "--http", f"{host}:{http}", "--bootstrap", *arguments)
    with killed_at_exit([node]):
        node.start()
        yield node, int(raft), f"http://127.0.0.1:{http}"


def wait_for_value(url: str, key: str, value: str) -> None:
    """Wait until a plain GET on this node returns the value."""
    wait_until(lambda: curl(f"{url}/kv/{key}") == value, f"{url} has {key}={value}")


def test_the_exercise(tmp_path: Path) -> None:
    """One node creates a cluster and two join. When the leader is killed, the others continue, and after its restart
    every node has every write."""
    with three_served_nodes(tmp_path) as (nodes, urls):
        assert curl("-X", "PUT", "-d", "distributed", f"{urls[0]}/kv/hello") == ""
        assert curl(f"{urls[0]}/kv/hello") == "distributed"
        for url in urls:
            wait_for_value(url, "hello", "distributed")

        leading = leader_of(urls)
        following = [url for number, url in enumerate(urls) if number != leading]
        for number, url in enumerate(following):
            assert http_status("-X", "PUT", "-d", f"by a follower {number}", f"{url}/kv/{number}") == 204
            assert curl(f"{urls[leading]}/kv/{number}?consistency=linearizable") == f"by a follower {number}"
        assert http_status("-X", "DELETE", f"{following[0]}/kv/0") == 204
        for url in urls:
            assert http_status(f"{url}/kv/0?consistency=linearizable") == 404

        nodes[leading].end(signal.SIGKILL)
        for url in following:
            assert curl(f"{url}/kv/hello") == "distributed"
        assert http_status("-X", "PUT", "-d", "still works", f"{following[0]}/kv/hello?timeout=60") == 204
        assert curl(f"{following[1]}/kv/hello?consistency=linearizable&timeout=60") == "still works"

        nodes[leading].start()
        assert "has a node already" in nodes[leading].log
        wait_for_value(urls[leading], "hello", "still works")
        wait_until_ready(urls[leading])
        assert curl(f"{urls[leading]}/kv") == '{"keys": ["1", "hello"], "next": null}\n'
        states = [status(url) for url in urls]
        assert len({state["cluster_id"] for state in states}) == 1 and len({state["node_id"] for state in states}) == 3


@pytest.mark.exhaustive
def test_a_member_may_name_itself_in_join(tmp_path: Path) -> None:
    """An existing member starts although `--join` names its own address, as happens when all machines use the same
    `--join`."""
    with solo(tmp_path) as (founder, raft, url):
        wait_until_ready(url)
        node_id = status(url)["node_id"]
        assert founder.end(signal.SIGTERM) == 0
    (http,) = free_ports(1)
    url = f"http://localhost:{http}"
    node = Serve(tmp_path, "solo", f"--addr=localhost:{raft}", f"--http=:{http}", f"--join=localhost:{raft}")
    with killed_at_exit([node]):
        node.start()
        wait_until_ready(url)
        assert status(url)["node_id"] == node_id


@pytest.mark.exhaustive
def test_peers_beside_a_cluster_are_told_how_to_enter(tmp_path: Path) -> None:
    """If a new node is started with `--peer` for a node that already has a cluster, its log and `status` say how to
    add it. With `--join`, the same directory then enters the cluster."""
    with solo(tmp_path) as (_, raft, _):
        port, http = free_ports(2)
        addresses = f"--addr=localhost:{port}", f"--http=:{http}"
        with_peer = Serve(tmp_path, "new", *addresses, f"--peer=localhost:{raft}")
        with_join = Serve(tmp_path, "new", *addresses, f"--join=localhost:{raft}")
        with killed_at_exit([with_peer, with_join]):
            with_peer.start()
            wait_until(lambda: f"replidict add localhost:{port}" in with_peer.log, "it has found the cluster")
            assert f"replidict add localhost:{port}" in run("status", f"--node=localhost:{port}").stdout
            assert with_peer.end(signal.SIGTERM) == 0
            with_join.start()
            wait_until_ready(f"http://localhost:{http}")


@pytest.mark.exhaustive
def test_a_typo_in_peer_is_corrected(tmp_path: Path) -> None:
    """If `--peer` has a wrong address, `status` shows that the node is waiting for it. After a restart with the right
    address, the same directory forms the cluster."""
    port, peer, typo, http, peers_http = free_ports(5)
    addresses = f"--addr=localhost:{port}", f"--http=:{http}"
    mistaken = Serve(tmp_path, "one", *addresses, f"--peer=localhost:{typo}")
    corrected = Serve(tmp_path, "one", *addresses, f"--peer=localhost:{peer}")
    other = Serve(tmp_path, "two", f"--addr=localhost:{peer}", f"--http=:{peers_http}", f"--peer=localhost:{port}")
    with killed_at_exit([mistaken, corrected, other]):
        other.start()
        mistaken.start()
        assert re.search(f"waiting for.*localhost:{typo}", run("status", f"--node=localhost:{port}").stdout)
        assert mistaken.end(signal.SIGTERM) == 0
        corrected.start()
        wait_until_ready(f"http://localhost:{http}")


@pytest.mark.exhaustive
def test_a_leader_that_is_stopped_hands_over(tmp_path: Path) -> None:
    """On SIGTERM or SIGINT, a leader transfers its leadership and exits with status 0. It can be started again."""
    # With this timeout, a busy machine causes no election.
    with three_served_nodes(tmp_path, flags="--election-timeout 3") as (nodes, urls):
        for number in (signal.SIGTERM, signal.SIGINT):
            leading = leader_of(urls)
            assert nodes[leading].end(number) == 0
            assert "leads now" in nodes[leading].log and "Traceback" not in nodes[leading].log
            others = [url for each, url in enumerate(urls) if each != leading]
            assert status(urls[leading]) == {}
            leader_of(others)
            assert http_status("-X", "PUT", "-d", number.name, f"{others[0]}/kv/k") == 204
            nodes[leading].start()
            wait_for_value(urls[leading], "k", number.name)


@needs_linux("limits for another process")
def test_a_node_whose_disk_fails_ends(tmp_path: Path) -> None:
    """A node that can't write to its disk any more exits with status 5, and says what failed."""
    with solo(tmp_path) as (node, _, url):
        assert http_status("-X", "PUT", "-d", "kept", f"{url}/kv/small") == 204
        resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (500_000, 500_000))
        (tmp_path / "large").write_bytes(bytes(1_000_000))
        assert http_status("-X", "PUT", "--data-binary", f"@{tmp_path / 'large'}", f"{url}/kv/large") == 500
        assert node.ended() == 5
        assert re.search("^Error: .*solo.replidict", node.log, re.MULTILINE) and "Traceback" not in node.log
        node.start()
        assert curl(f"{url}/kv/small") == "kept"


@pytest.mark.parametrize("descriptors", [300, 64])
@pytest.mark.usefixtures("many_descriptors")
def test_more_clients_than_descriptors(tmp_path: Path, descriptors: int) -> None:
    """With 300 file descriptors, a process refuses some of 400 idle clients before it runs out of descriptors. With 64
    it runs out, logs that once, and recovers when the clients have disconnected."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as running, ExitStack() as clients:
        resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, hard))  # the node inherits this limit
        try:
            node, raft, url = running.enter_context(solo(tmp_path))
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for _ in range(400):
            clients.enter_context(socket.create_connection(("127.0.0.1", int(url.rpartition(":")[2]))))
        if descriptors == 300:
            assert run("status", "--node", f"localhost:{raft}").returncode == 0
        else:
            wait_until(lambda: "can't accept connections: Too many open files" in node.log, "it has noticed")
        clients.close()
        wait_until_ready(url)
        assert node.log.count("can't accept connections") == (descriptors == 64)
        assert "Traceback" not in node.log and len(node.log) < 2000


def test_secrets_and_tokens(tmp_path: Path) -> None:
    """With a token, a node can serve HTTP on all interfaces. Its log contains neither the token nor the secret. SIGHUP
    does not stop it."""
    (tmp_path / "secret").write_text("a shared secret\n")
    (tmp_path / "token").write_text("a-token-in-a-file\n")
    with solo(tmp_path, "--secret-file", "secret", "--http-token-file", "token", host="0.0.0.0") as (node, _, url):
        os.kill(node.pid, signal.SIGHUP)
        assert http_status("-X", "PUT", "-d", "v", f"{url}/kv/k") == 401
        assert (
            http_status("-X", "PUT", "-d", "v", "-H", "Authorization: Bearer a-token-in-a-file", f"{url}/kv/k") == 204
        )
    assert "a-token" not in node.log and "a shared" not in node.log
    assert not (tmp_path / "solo.replidict" / "http-token").exists()


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("host", ["", "0.0.0.0"])
def test_a_node_with_a_secret_makes_its_own_token(tmp_path: Path, host: str) -> None:
    """If a node has a secret but no token, only its health checks and its empty page are open. The log and the error
    name a private file with the token, which still works after a restart, and is never logged."""
    (tmp_path / "secret").write_text("a shared secret\n")
    file = tmp_path / "solo.replidict" / "http-token"
    with solo(tmp_path, "--secret-file", "secret", host=host) as (node, raft, url):
        wait_until_ready(url)
        assert [http_status(url + path) for path in ("/healthz", "/")] == [200, 200]
        for path in ("/kv", "/kv/k", "/watch", "/live", "/status", "/members", "/locks", "/metrics"):
            assert http_status(url + path) == 401
        for method, path in (("PUT", "/kv/k"), ("DELETE", "/kv/k"), ("POST", "/kv/k"), ("POST", "/transaction")):
            assert http_status("-X", method, url + path) == 401
        assert "the file http-token" in curl(f"{url}/kv")
        assert str(file) in node.log and file.stat().st_mode & 0o777 == 0o600
        token = file.read_text().strip()
        assert http_status("-X", "PUT", "-d", "v", "--oauth2-bearer", token, f"{url}/kv/k") == 204

        assert node.end(signal.SIGTERM) == 0
        node.start()
        wait_until_ready(url)
        assert curl("--oauth2-bearer", token, f"{url}/kv/k") == "v"
        created = run("token", "create", "prometheus", f"--node=localhost:{raft}", "--secret-file=secret", cwd=tmp_path)
        assert "replidict_keys 1" in curl("--oauth2-bearer", created.stdout.strip(), f"{url}/metrics")
    assert token not in node.log


def test_an_empty_token_file_is_replaced(tmp_path: Path) -> None:
    """If a crash has left the node's own token file empty, the next start writes a private one."""
    (tmp_path / "secret").write_text("a shared secret\n")
    file = tmp_path / "solo.replidict" / "http-token"
    file.parent.mkdir()
    file.touch(mode=0o644)
    with solo(tmp_path, "--secret-file", "secret") as (_, _, url):
        assert http_status("--oauth2-bearer", file.read_text().strip(), f"{url}/status") == 200
    assert file.stat().st_mode & 0o777 == 0o600


def test_certificates_are_renewed(tmp_path: Path) -> None:
    """On SIGHUP, a node reads its certificates again, and its status says when the new one expires. If the new one
    can't be used, the node logs that and keeps the old one."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))

    def renew(days: int) -> int:
        ends = datetime.now(UTC).replace(microsecond=0) + timedelta(days=days)
        authority.issue_cert("localhost", not_after=ends).private_key_and_cert_chain_pem.write_to_path(tmp_path / "own")
        return int(ends.timestamp())

    first = renew(100)
    files = ["--cert", "own", "--cert-key", "own", "--ca", "ca.pem"]
    with solo(tmp_path, *files) as (node, raft, url):
        assert http_status(f"{url}/status") == 401
        bearer = "--oauth2-bearer", (tmp_path / "solo.replidict" / "http-token").read_text().strip()
        assert status(url, *bearer)["certificate_ends"] == first
        second = renew(200)
        os.kill(node.pid, signal.SIGHUP)
        wait_until(lambda: status(url, *bearer)["certificate_ends"] == second, "it has read the new one", 60)
        metrics = curl(*bearer, f"{url}/metrics")
        [exported] = re.findall("^replidict_certificate_end_time_seconds (.+)$", metrics, re.MULTILINE)
        assert float(exported) == second
        shown = ssl.get_server_certificate(("localhost", raft))
        assert shown.strip() in (tmp_path / "own").read_text()
        asked = run("status", "--node", f"localhost:{raft}", *files, cwd=tmp_path)
        assert asked.returncode == 0, asked.stderr
        assert f"certificate  expires on {datetime.fromtimestamp(second, UTC).date()}" in asked.stdout

        (tmp_path / "own").write_text("no certificate")
        os.kill(node.pid, signal.SIGHUP)
        wait_until(lambda: "keeps using its old certificates: TLS(cert=" in node.log, "it has said so", 60)
        assert status(url, *bearer)["certificate_ends"] == second


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_node_that_still_joins_can_be_stopped(tmp_path: Path, number: signal.Signals) -> None:
    """A node that can't reach the cluster that it should join stops at once on SIGTERM or SIGINT."""
    [raft, http] = free_ports(2)
    with socket.create_server(("localhost", 0)) as silent:
        member = f"localhost:{silent.getsockname()[1]}"
        arguments = f"serve --id n --addr localhost:{raft} --http :{http} --join {member}".split()
        joining = subprocess.Popen([COMMAND, *arguments], cwd=tmp_path, env=environment({}), stderr=subprocess.PIPE)
        with joining:
            silent.accept()[0].close()  # the node has tried to join
            joining.send_signal(number)
            assert joining.stderr is not None
            output = joining.stderr.read().decode()
            assert joining.wait(60) == 0 and " INFO n: stopped before it was open\n" in output


def test_contradictory_options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Missing or contradictory options are named in the error, and nothing is created."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(server, "run", None)
    for arguments, message in {
        "--http :2": "is new: give --bootstrap, --peer or --join",
        "--http :2 --bootstrap --join localhost:1": "not both",
        "--http :2 --peer localhost:1 --join localhost:1": "not both",
        "--http :2 --bootstrap --no-vote": "goes with --join",
        "--http :2 --bootstrap --cert x": "must be given together",
        "--http :2 --bootstrap --heartbeat 1": "at least 3 heartbeats",
        "--bootstrap": "--http",
    }.items():
        done = CliRunner().invoke(main, ["serve", "--addr", "localhost:3", *arguments.split()])
        assert done.exit_code == 2 and message in done.output
    assert not list(tmp_path.iterdir())


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("arguments", "exit_status", "message"),
    [
        ("--addr localhost:{} --http 0.0.0.0:{}", 7, "not on loopback.*--http-token-file"),
        ("--addr 127.1:{} --http :{}", 7, "not on loopback.*--secret-file"),  # loopback, but in an unusual form
        ("--addr localhost:{} --http :{} --data file", 5, "file"),
    ],
)
def test_what_it_refuses(tmp_path: Path, arguments: str, exit_status: int, message: str) -> None:
    """If a node can't be served, the command exits with one message that says why, and creates no database."""
    (tmp_path / "file").write_text("in the way")
    done = run("serve", "--id", "n", "--bootstrap", *arguments.format(*free_ports(2)).split(), cwd=tmp_path)
    output = done.stdout + done.stderr
    assert done.returncode == exit_status and "Traceback" not in output, output
    last = output.strip().splitlines()[-1]
    assert last.startswith("Error: ") and re.search(message, last), last
    assert not list(tmp_path.glob("*.replidict/*.db"))


def test_one_command_for_all_members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same `serve` command starts a new node and an existing one with the same settings, including `--peer`.
    Without `--id`, the node is named after the host, but its directory is not, because the host may be renamed."""
    runs: list[tuple[Any, ...]] = []
    monkeypatch.setattr(server, "run", lambda *given: runs.append(given))
    monkeypatch.chdir(tmp_path)
    settings = "--addr a:1 --listen 0.0.0.0:1 --http :2 --peer a:1 --peer b:1 --heartbeat 0.5 --election-timeout 3"
    for _ in range(2):
        done = CliRunner().invoke(main, ["serve", *settings.split()])
        assert done.exit_code == 0, done.output
        (tmp_path / "node.replidict").mkdir(exist_ok=True)
        (tmp_path / "node.replidict" / FILE_NAME).touch()
    assert runs[0] == runs[1]
    name, directory, _, _, options, node = runs[0]
    assert (name, directory) == (socket.gethostname(), Path("node.replidict"))
    assert options == Options(heartbeat=0.5, election_timeout=3)
    assert (node["address"], node["listen"], node["peers"]) == ("a:1", "0.0.0.0:1", ("a:1", "b:1"))
