"""Finds the writes that carry a `frozendict`, which need `FROZENDICT_LEVEL` whatever the level of their operation.

The encoded bytes are searched, because some writes never had an object, such as those of `revert`. That takes time, so
it is done only while the cluster is below that level.
"""

from itertools import chain

from replidict.fsm import commands as cmd
from replidict.fsm.values.decoding import count_frozendicts, may_have_frozendict


def carries_frozendict(operation: cmd.Operation) -> bool:
    """Whether any key or value of an operation contains a `frozendict`."""
    values = chain.from_iterable(part.traits.values(part) for part in cmd.parts_of(operation))
    suspects = filter(may_have_frozendict, chain(operation.named_keys(), values))
    return any(map(count_frozendicts, suspects))
