"""What adapters and the metrics need to know of quotas."""

from typing import Any

from replidict.api.for_adapters.dicts import full_prefix
from replidict.api.replicated_dict import ReplicatedDict
from replidict.calls import quotas
from replidict.status import Quota


def warn_of_quota_size(d: ReplicatedDict[Any, Any], prefix: str) -> None:
    """Log the warnings of `set_quota` for a quota that exists already."""
    d._core.run(quotas.warn_of_size, full_prefix(d, prefix), d._core.seconds(None))


def fullest_quotas(d: ReplicatedDict[Any, Any], seconds: float) -> list[Quota]:
    """Return the quotas with a plain read, which needs no leader. The fullest come first. One that evicts is meant to
    be full, so it counts as half as full."""
    all_quotas = d._core.run(quotas.listed, seconds, d._core.keyspace.prefix, False)  # linearizable=False
    return sorted(all_quotas, key=lambda quota: quota.used_bytes / quota.max_bytes / (1 + quota.evict), reverse=True)
