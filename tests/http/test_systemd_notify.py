"""`replidict serve` notifies systemd (`Type=notify`), through a real datagram socket."""

import logging
import signal
import socket
from pathlib import Path

import pytest

from replidict.runtime.systemd import notify
from tests.support.clusters import free_addresses
from tests.support.platforms import needs_linux
from tests.support.serving import Serve, http_status, killed_at_exit


def receive_notification(bound: socket.socket) -> list[str]:
    return bound.recv(4096).decode().split("\n")


def test_without_a_manager_nothing_is_sent(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    """Without `NOTIFY_SOCKET`, nothing is sent, and nothing is logged."""
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    notify("READY=1")
    assert caplog.records == []


def test_a_manager_that_is_gone_does_no_harm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """If nobody listens on the socket, this is logged, and no error is raised."""
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "gone"))
    with caplog.at_level(logging.WARNING):
        notify("READY=1")
    assert "can't send READY=1" in caplog.text


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@needs_linux("systemd's sockets, with their long or abstract names")
@pytest.mark.parametrize("abstract", [False, True])
def test_a_node_says_when_it_is_ready_and_when_it_stops(abstract: bool, tmp_path: Path) -> None:
    """`serve` sends READY=1 to systemd as soon as HTTP answers, even without a majority, in one datagram with its
    status. It sends STOPPING=1 after SIGTERM. The socket may have a path or an abstract name."""
    address = f"@replidict{tmp_path}" if abstract else str(tmp_path / "notify")
    node, missing, http = free_addresses(3)
    arguments = ["--addr", node, "--http", http, "--peer", missing]
    serve = Serve(tmp_path, "node1", *arguments, environment={"NOTIFY_SOCKET": address})
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as bound, killed_at_exit([serve]):
        bound.bind(address.replace("@", "\0", 1))
        bound.settimeout(60)
        serve.start()
        ready = receive_notification(bound)
        assert ready[0] == "READY=1"
        assert ready[1].startswith(f"STATUS=HTTP on http://{http}")
        assert http_status(f"http://{http}/healthz") == 200
        assert http_status(f"http://{http}/readyz") == 503
        assert serve.end(signal.SIGTERM) == 0
        assert receive_notification(bound)[0] == "STOPPING=1"
