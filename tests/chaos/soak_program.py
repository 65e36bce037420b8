"""One program of the chaos test `soak`. It answers each line of its input with its figures, and ends with its input."""

import asyncio
import gc
import json
import logging
import sys
from itertools import count

from replidict import Options, ReplicatedDict
from replidict.fsm import digest
from replidict.local_copy import statistics
from replidict.node import backups, deadline_history
from replidict.storage.archive import pruning, upload
from tests.support.every_call import USES, administration, run_without_loop


def main(how: dict, first: int, cycle: float) -> None:
    """Open a dict with the arguments `how`. Snapshots and the archive are renewed every `cycle` seconds."""
    logging.basicConfig(format="%(asctime)s %(message)s")
    backups.EVERY = cycle
    upload.TIDY_EVERY = cycle
    pruning.READERS_GRACE = cycle
    digest.GATHER_ROWS = 100
    statistics.INTERVALS = 10
    deadline_history.MAX_BYTES = 10_000
    backups.POLL_INTERVAL = cycle / 4
    how["options"] = Options(**how["options"])
    uses = USES if "token" in how else [*USES, administration]
    numbers = count(first)
    with (
        (ReplicatedDict if "path" in how else ReplicatedDict.connect)(**how) as d,
        d.lock(f"a/held/{first}", ttl=30) as held,
        d.register(f"b/programs/{first}", 0, ttl=30) as registration,
        d.queue("a/ticks/").schedule("tick", None, every=2),
        d.queue("a/ticks/").worker(lambda job: d.stream("b/ticks/", keep=10).append(job.number)),
        d.watch(prefix="b/programs/", resync=True) as watch,
        asyncio.Runner() as loop,
    ):
        for turn, _ in enumerate(sys.stdin):
            for use in uses:
                if turn % 2:
                    loop.run(use(d.aio, next(numbers)))
                else:
                    run_without_loop(use(d, next(numbers)))
            d.set(f"a/expiring/{next(numbers)}", bytes(20_000), ttl=1, fence=held)
            registration.update([turn, bytes(5000)])
            while watch.next(0):
                pass
            sys._clear_type_cache()  # it keeps thousands of attribute names alive
            gc.collect()
            if not turn:
                gc.freeze()  # makes the later collections cheap
            print(sys.getallocatedblocks(), flush=True)


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
