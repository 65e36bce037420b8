"""A list of the services whose processes are alive.

Each process attaches its address to a lease, which the node's own thread renews. If the process dies, nobody has to
notice it or clean up: the lease expires, and the address disappears on all nodes. If the process exits normally, that
happens at once.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/services.py`

from examples.local import Dict, three_nodes
from replidict import Lease

TTL = 2.0  # how long a dead service may still be listed, in seconds


def register(d: Dict, service: str, address: str) -> Lease:
    """List an address for as long as the returned lease lasts."""
    lease = d.lease(TTL)
    d.set(f"services/{service}/{address}", {"since": time.time()}, lease=lease)
    return lease


def addresses(d: Dict, service: str) -> list[str]:
    """Return the current addresses of a service."""
    prefix = f"services/{service}/"
    return sorted(key.removeprefix(prefix) for key in d if key.startswith(prefix))


def main() -> None:
    with three_nodes() as nodes:
        leases = [register(d, "mail", f"10.0.0.{number}:25") for number, d in enumerate(nodes, 1)]
        nodes[0].barrier()
        print("three are there:  ", *addresses(nodes[0], "mail"))
        leases[0].revoke()
        print("one has stopped:  ", *addresses(nodes[0], "mail"))
        nodes[2].close()  # like a process that exits; one that is killed is listed for up to TTL seconds
        nodes[0].barrier()
        print("one is gone:      ", *addresses(nodes[0], "mail"))
        leases[1].check()  # raises LeaseLost if nobody could renew it
        print(f"and one is there, for {leases[1].remaining:.0f} s more at least, if nobody renewed it now")


if __name__ == "__main__":
    main()
