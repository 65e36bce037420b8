"""A list of the services whose processes are alive.

Each process registers its address. If the process dies, nobody has to notice it or clean up: the address disappears on
all nodes when its ttl is over. If the process exits normally, that happens at once. If an outage of the cluster lasts
longer than the ttl, every living process is listed again afterwards.
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/services.py`

from examples.local import Dict, three_nodes
from replidict import Registration

TTL = 2.0  # how long a dead service may still be listed, in seconds


def register(d: Dict, service: str, address: str) -> Registration[str]:
    """List an address until the returned registration is closed, or this process ends."""
    return d.register(f"services/{service}/{address}", "ready", ttl=TTL)


def addresses(d: Dict, service: str) -> list[str]:
    """Return the current addresses of a service."""
    return sorted(d.sub(f"services/{service}/"))


def main() -> None:
    with three_nodes() as nodes:
        registrations = [register(d, "mail", f"10.0.0.{number}:25") for number, d in enumerate(nodes, 1)]
        nodes[0].barrier()
        print("three are there: ", *addresses(nodes[0], "mail"))
        registrations[0].close()
        print("one has stopped: ", *addresses(nodes[0], "mail"))
        nodes[2].close()  # like a process that exits; one that is killed is listed for up to TTL seconds
        nodes[0].barrier()
        print("one is gone:     ", *addresses(nodes[0], "mail"))
        registrations[1].update("draining")
        for address, state in nodes[1].sub("services/mail/").items():
            print("one is draining: ", address, state)


if __name__ == "__main__":
    main()
