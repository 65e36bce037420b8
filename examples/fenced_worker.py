"""A worker that can't write after it has lost its lock, no matter what held it up.

A lock alone is not enough. Between a check and the write that follows, a process can be stopped, swapped out or cut off
for longer than its lease, and another process can acquire the lock. So the write carries the lock's token. When the
write is applied, the token must still be that of the holder; otherwise nothing is changed.
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/fenced_worker.py`

from examples.local import Dict, three_nodes
from replidict import Held, LockLost


def transfer(d: Dict, held: Held, amount: int) -> None:
    """Move money from one account to the other. The caller holds the lock, or did until a moment ago."""
    d.barrier()
    accounts = d["accounts"]
    moved = {"ann": accounts["ann"] - amount, "bob": accounts["bob"] + amount}
    d.set("accounts", moved, fence=held)


def main() -> None:
    with three_nodes() as (one, two, _):
        one["accounts"] = {"ann": 100, "bob": 0}
        with one.lock("accounts", info="the worker on machine one") as held:
            transfer(one, held, 10)
            print("moved 10:        ", one["accounts"], f"with token {held.token}")

        # The worker on machine one is late: it still believes that it has the lock, but another one has acquired it
        # meanwhile.
        with two.lock("accounts", info="the worker on machine two") as later:
            transfer(two, later, 20)
            print("moved 20:        ", two["accounts"], f"with token {later.token}")
        try:
            transfer(one, held, 50)
        except LockLost as error:
            print("nothing is moved:", error)
        one.barrier()
        assert one["accounts"] == {"ann": 70, "bob": 30}


if __name__ == "__main__":
    main()
