"""A dict that two programs use, and a token for one of them."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from replidict import LockLost
from replidict.client.rpc import Client
from replidict.fsm.queues import key_of
from replidict.security.modes import security_for
from tests.support.clusters import QUICK, Dict, cluster
from tests.support.wire import SECRET

HIDDEN = "hidden"
"""This is in the names and values that the token may not read. Tests name only `other/key` and its like."""

READABLE = [key_of("app/jobs/", 1), "app/key", "app/number", "flags/beta"]


@contextmanager
def fill_and_create_token(d: Dict) -> Iterator[str]:
    """Give the dict keys, queues and locks. Yields a token that may read `flags/` and write `app/`."""
    d.update({"app/key": "value", "app/number": 1, "flags/beta": True, "other/key": HIDDEN, "other/number": 1})
    d.update({f"b/{HIDDEN}": HIDDEN, (HIDDEN, 1): HIDDEN})
    for prefix, value in {"app/jobs/": "job", "other/jobs/": HIDDEN, f"{HIDDEN}/jobs/": HIDDEN}.items():
        d.queue(prefix).put(value)
    with suppress(ValueError), d.queue(f"{HIDDEN}/jobs/", max_attempts=1).get():
        raise ValueError(HIDDEN)
    with (
        d.lock("other/lock", info=HIDDEN, ttl=600),
        d.lock(HIDDEN, ttl=600),
        suppress(LockLost),  # the token may break the next one
        d.lock("app/lock", ttl=600),
    ):
        yield d.create_token("app", read=["flags/"], write=["app/"])


@contextmanager
def node_and_token(path: Path) -> Iterator[tuple[Dict, str]]:
    """Yield a node that has a secret, and the token from `fill_and_create_token`."""
    with cluster(path, 1, secret=SECRET, options=QUICK, timeout=60) as (node,), fill_and_create_token(node) as token:
        yield node, token


def protected_state(d: Dict) -> object:
    """Return all that the token must not change."""
    d.barrier()
    keys = {key: d.versioned(key) for key in d if not str(key).startswith("app/")}
    locks = [(lock.name, lock.token) for lock in d.locks() if not lock.name.startswith("app/")]
    queues = {prefix: counts for prefix, counts in d.queues().items() if not prefix.startswith("app/")}
    return keys, locks, queues, [member.address for member in d.members()], d.tokens()


def client_with(node: Dict, token: str, timeout: float = 60) -> Client:
    address = str(node.status().address)
    return Client(address, security=security_for(address, None, None, False, token=token), timeout=timeout)
