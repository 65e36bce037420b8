"""The warning that a backup may be outdated. The command `replidict backup` gives the same hint."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from replidict.errors import ReadTimeout, ReplidictError
from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.waiting import Waiter, run
from replidict.runtime.logging_thread import Logger
from replidict.signals import reraise_if_from_signal

logger = Logger(__name__)

CATCH_UP_WITHIN = 2.0
"""How long a backup waits for its node to catch up, in seconds, unless the dict's timeout is shorter."""


@contextmanager
def warning_if_outdated(copy: DictCopy, path: str | os.PathLike[str]) -> Iterator[None]:
    """Wrap the making of a backup. If it succeeds, but the node may have lacked acknowledged writes, log a warning."""
    is_behind = _is_behind(copy)  # ask first, because the node may catch up while it saves an old state
    yield
    if is_behind:
        logger.warning(
            "%s: this node is behind its cluster, or can't reach a majority, so the backup may lack the newest writes",
            os.fsdecode(path),
        )


def _is_behind(copy: DictCopy) -> bool:
    seconds = min(float(copy.timeout), CATCH_UP_WITHIN)
    try:
        # A large dict takes long to reach a process that has just attached, however current its node is. So this wait
        # goes on while the copy is arriving, as one with the dict's timeout does.
        run(copy, Waiter.until_loaded, copy.time_left(copy.clock() + seconds, copy.timeout))
        run(copy, Waiter.read_barrier, seconds)
    except ReplidictError as error:  # a warning must not keep anybody from a backup
        reraise_if_from_signal()
        return isinstance(error, ReadTimeout)
    return False
