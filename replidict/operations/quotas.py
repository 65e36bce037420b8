"""Sets and lists quotas, for the public API."""

from __future__ import annotations

from replidict.copy.calls import Prepared
from replidict.copy.queries import Quotas
from replidict.copy.waiting import Steps, Waiter
from replidict.errors import brief
from replidict.machine import commands as cmd
from replidict.operations.answers import asking
from replidict.operations.arguments import text_of, warn_caller
from replidict.status import Quota


def set_quota(
    waiter: Waiter, prefix: str, max_bytes: int | None, evict: bool, seconds: float, under: str
) -> Steps[None]:
    """Set or remove the quota of `under + prefix`. Raises `ValueError` if an argument is invalid."""
    whole = text_of(under + text_of(prefix, "prefix", 0), "prefix", 0)
    if max_bytes is not None and (type(max_bytes) is not int or not 0 < max_bytes < 2**63):
        raise ValueError(
            f"max_bytes={brief(max_bytes)}: must be a positive int such as 200 * 2**20, or None to remove the quota"
        )
    if type(evict) is not bool:
        raise ValueError(f"evict={brief(evict)}: must be True or False")
    if max_bytes is not None and prefix.endswith("*"):
        warn_caller(f"the prefix {brief(prefix)} of a quota is not a pattern: write {brief(prefix.rstrip('*'))}")
    yield from waiter.write(Prepared(cmd.SetQuota(whole, max_bytes, evict), 32 + len(whole)), seconds)


def listed(waiter: Waiter, seconds: float, under: str, linearizable: bool = True) -> Steps[tuple[Quota, ...]]:
    """Return the quotas whose prefixes begin with `under`, sorted, and without that beginning."""
    if waiter.copy.feature_level.current < cmd.SetQuota.level:
        yield from waiter.until_readable(seconds)
        if linearizable:
            yield from waiter.read_barrier(seconds)
        if waiter.copy.feature_level.current < cmd.SetQuota.level:
            return ()  # and a node of release 0.5.0 would not understand the query
    found = (yield from asking(waiter, Quotas(), seconds, linearizable)).quotas
    return tuple(Quota(each[0].removeprefix(under), *each[1:]) for each in found if each[0].startswith(under))
