"""Runs whole clusters in simulated time, on a simulated network and simulated disks: `simulate(seed)`.

`node/assembly.py` builds the nodes like real ones, with a history and automatic snapshots.
`replidict/testing/simulator/` has the part that users get with `simulate`: fixed members on healthy disks. The other
faults are subclasses in `machines` and `network`.

- In odd seeds, faults are also aimed at snapshots, elections and membership changes.
- With `--busy`, some entries take up to two election timeouts to apply, and some leaders crash meanwhile.
- If a commit hangs, a restart and a workload of `replidict.testing` wait for its end.
- `discovery`, `peer_lists` and `histories` create clusters from empty nodes, and replace their directories. `histories`
  includes restored nodes, copies of waiting nodes, and nodes that can't be called.

Some workloads have invariants beyond those of `checks.invariants`:

- Transactions, in `bank`: money is conserved, somebody is always on duty, and no seat is booked twice.
- Counters, in `counters`: no counter passes its bound, and each confirmed call counts once.
- Copies: a copy holds exactly the copied keys of one revision, and that revision never decreases. A process that has
  caught up agrees with its node on deadlines and locks.
- Reads through the node: an answer shows one revision. It is no older than anything the process had seen before, and
  the copy is at least as new when the answer arrives.
"""

from replidict.testing.simulator.loop import Violation
from tests.simulator.run_under_faults import Result, simulate

__all__ = ["Result", "Violation", "simulate"]
