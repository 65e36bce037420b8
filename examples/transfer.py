"""Transfers between accounts: each happens completely or not at all.

Several nodes transfer money between the same few accounts at the same time. If another node has changed what the
function read, `transact` calls it again, so no account is overdrawn. A transaction that adds up all accounts never
misses money that is on its way. Amounts are `Decimal`, which `increment` adds exactly.
"""

import random
import sys
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/transfer.py`

from examples.local import Dict, three_nodes
from replidict import Transaction

ACCOUNTS = ["ann", "bob", "cem", "dora"]


def transfer(t: Transaction[Any, Any], source: str, target: str, amount: Decimal) -> bool:
    """Move an amount, if there is enough. Returns whether there was."""
    if t[f"account/{source}"] < amount:
        return False
    t.increment(f"account/{source}", -amount)
    t.increment(f"account/{target}", amount)
    return True


def trade(d: Dict, times: int) -> int:
    """Make `times` transfers between random accounts. Returns how many succeeded."""
    done = 0
    for _ in range(times):
        source, target = random.sample(ACCOUNTS, 2)
        done += d.transact(transfer, source, target, Decimal(random.randrange(1, 4000)) / 100)
    return done


def main() -> None:
    with three_nodes() as nodes, ThreadPoolExecutor() as threads:
        nodes[0].update({f"account/{name}": Decimal("25.00") for name in ACCOUNTS})
        for node in nodes:
            node.barrier()
        done = sum(threads.map(trade, nodes, [50] * 3))
        nodes[0].barrier()
        with nodes[0].transaction() as t:
            balances = dict(t.scan("account/"))
        print(", ".join(f"{key}: {balance}" for key, balance in balances.items()))
        assert min(balances.values()) >= 0
        print(f"{done} transfers were made, {150 - done} refused, and the sum is {sum(balances.values())}")


if __name__ == "__main__":
    main()
