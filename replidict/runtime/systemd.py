"""Reports the state of a service to systemd (`Type=notify`).

Each message is one datagram: see sd_notify(3). Without the environment variable `NOTIFY_SOCKET`, nothing is sent.
"""

import logging
import os
import socket
import sys

logger = logging.getLogger(__name__)

SECONDS = 1.0
"""The timeout for sending a message, in seconds."""


def notify(*news: str) -> None:
    """Send messages such as `"READY=1"` to systemd. Errors are logged, not raised."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address or sys.platform == "win32":
        return
    if address.startswith("@"):  # a socket in Linux's abstract namespace
        address = "\0" + address[1:]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.settimeout(SECONDS)
            manager.connect(address)
            manager.send("\n".join(news).encode())
    except OSError as error:
        logger.warning("can't send %s to the service manager at NOTIFY_SOCKET=%r: %s", ", ".join(news), address, error)
