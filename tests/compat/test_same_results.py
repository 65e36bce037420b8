"""At an earlier release's level, the state machine gives the same results and digests as that release."""

import os
import pickle
import subprocess
import sys
from functools import partial

import pytest
from hypothesis import assume, given, settings

from replidict import ReplicatedDict
from replidict.fsm.values.codec import encode
from replidict.fsm.values.decoding import count_frozendicts
from tests.compat.old_release import EARLIER_LEVELS, PREVIOUS, ROOT, sources
from tests.support import random_increments
from tests.support.random_logs import random_log, replayed_by
from tests.support.replaying import lower_limits
from tests.support.tiers import EFFORT
from tests.support.values import NESTED_TIME, fixed_zones, keys, scalars, values

RELEASES = [release for release, level in EARLIER_LEVELS.items() if level >= 5]
"""The releases whose state machines these tests can drive. A node may have to apply what one of them has logged."""


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("release", RELEASES[::-1])
def test_random_batches_with_and_without_tokens(release, monkeypatch):
    """Logs of released calls give the same results, work counts, events and digests as with an earlier release, under
    two hash seeds. The logs include writes that are refused to tokens and by a full dict."""
    lower_limits(monkeypatch.setattr)
    level = EARLIER_LEVELS[release]
    logs = [random_log(seed, 100, level=level, only_released_calls=True) for seed in range(48 * EFFORT)]
    for hash_seed in (1, 2):
        before = replayed_by(sources(release), logs, hash_seed)
        for now, then in zip(replayed_by(ROOT, logs, hash_seed), before, strict=True):
            assert now == then
    for refusal in ("DictFull", "may not write", "may not use the request", "2 leases", "20 locks", "2 queues"):
        assert any(refusal in line for line in before), refusal


COMPARE = """
import pickle, sys
from replidict.fsm.values.codec import encode
from replidict.fsm.values.equality import canonical_key, canonical_key_of, equal
examples = pickle.load(sys.stdin.buffer)
for (key, value), (_, other) in zip(examples, examples[1:]):
    results = [equal(encode([value, 1]), encode([each, 1.0])) for each in (value, other)]
    print(ascii([encode({"key": [key]}), encode(value), canonical_key(encode(key)), canonical_key_of(key), results]))
"""


@pytest.mark.slow
def test_bytes_keys_and_comparisons_are_those_of_the_previous_release():
    """That holds for all types that its codec writes."""
    examples = []

    @settings(max_examples=200 * EFFORT)
    @given(keys | scalars(fixed_zones, nan=False), values)
    def collect(key, value):
        assume(not count_frozendicts(encode([key, value])))
        examples.append((key, value))

    collect()
    compare = partial(subprocess.check_output, [sys.executable, "-c", COMPARE], input=pickle.dumps(examples))
    assert compare(cwd=ROOT).splitlines() == compare(cwd=sources(PREVIOUS)).splitlines() != []


STOPPED = f"""
import contextlib, sys
from replidict import ReplicatedDict, StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode
from replidict.local_copy.calls import Prepared
from replidict.local_copy.waiting import Waiter
with ReplicatedDict(sys.argv[1]) as d:
    d.update(a=1, b=2)
    with contextlib.suppress(StorageError):
        d._core.run(Waiter.write, Prepared(cmd.CompareAndSet(encode("a"), {NESTED_TIME!r}, encode(3)), 100), 60.0)
        sys.exit("the node has not stopped")
"""


@pytest.mark.slow
def test_a_directory_opens_whose_log_has_stopped_release_1_0(tmp_path):
    """The entry is refused now, so the directory can be restored, too."""
    subprocess.run([sys.executable, "-c", STOPPED, tmp_path / "stopped"], cwd=sources("1.0.0"), check=True)
    ReplicatedDict.restore(tmp_path / "stopped", tmp_path / "restored")
    for name in ("stopped", "restored"):
        with ReplicatedDict(tmp_path / name) as d:
            d["c"] = 3
            assert d.snapshot() == {"a": 1, "b": 2, "c": 3}


@pytest.mark.slow
def test_increments_without_bounds_are_those_of_3_0_0(tmp_path):
    """That release computed the sums of typed views in the caller. Results, errors, values and ttls are equal."""

    def run(tree, name):
        command = [sys.executable, random_increments.__file__, tmp_path / name, str(20 * EFFORT)]
        return subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(tree), "PYTHONSAFEPATH": "1"})

    assert run(ROOT, "now").splitlines() == run(sources("3.0.0"), "then").splitlines() != []
