"""At an earlier release's level, the state machine gives the same results and digests as that release."""

import subprocess
import sys
from typing import get_args

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm.access.arguments import check_arguments
from replidict.fsm.values.equality import Malformed
from replidict.version import EARLIER_LEVELS
from tests.compat.old_release import PEERS, ROOT, sources
from tests.support.state_machine import NONCE, batch
from tests.support.token_holder import Generator

REPLAY = """
import sys, msgspec
try:
    from replidict.fsm.access import guard
    from replidict.fsm.state_machine import StateMachine
    from replidict.fsm.values.codec import DEFAULT_CODEC
except ModuleNotFoundError:  # up to 0.8.0
    from replidict.machine.access import guard
    from replidict.machine.codec import DEFAULT_CODEC
    from replidict.machine.state_machine import StateMachine
print(guard.__file__)
guard.LEASES_MAX = guard.REQUESTS_MAX = guard.SERIES_MAX = 2  # so that random batches reach the limits
for log in msgspec.msgpack.decode(sys.stdin.buffer.read()):
    machine = StateMachine(DEFAULT_CODEC)
    for index, command in enumerate(log, 1):
        outcome, work = machine.apply(index, command), machine._token_work
        machine.take_changes()
        print(ascii(outcome), work, machine.digest().hex())
"""

TRUSTED = 4
"""The session without a token."""

LIMITED = 6
"""The session of a token with limited rights."""

UNLIMITED = 7
"""The session of a token with all rights."""


def is_valid(operation):
    """Whether a program without a token, which checks its own arguments, could send this."""
    if isinstance(operation, cmd.Acquire):  # it never uses one request for two locks
        return False
    try:
        for part in cmd.parts_of(operation):
            check_arguments(part)
    except Malformed:
        return False
    return True


def random_log(seed, level):
    generator = Generator(seed, [101, 102])
    kinds = [kind for kind in get_args(cmd.Operation) if kind.level <= level]
    limit = cmd.SetLimits({"node": 3000 if seed % 2 else 10**9})
    yield from map(cmd.encode, [cmd.NoOp(), cmd.RaiseLevel(level), limit, cmd.OpenSession(NONCE)])
    tokens = [
        cmd.CreateToken("some", "own/", b"", ("flags/",), ("own/",), None),
        cmd.CreateToken("all", "own/q/", b"", (), ("",), None),
    ]
    yield batch(1, *tokens, session=TRUSTED)
    yield from (cmd.encode(cmd.OpenTokenSession(NONCE, token.id)) for token in tokens)
    for step in range(1, 40):
        for lease, session in enumerate(generator.random.sample([TRUSTED, LIMITED, UNLIMITED], 3), 1):
            made = (generator.make(kind) for kind in generator.random.choices(kinds, k=12))
            known = (each for each in made if each.needed_level() <= level)
            operations = [each for each in known if session != TRUSTED or is_valid(each)]
            operations.append(cmd.Acquire("own/q/", 1000 * session + step, lease, False, 0, True, "", ""))
            sequence = step + (session == TRUSTED)
            yield batch(sequence, cmd.OpenLease(lease, 8), *operations, session=session, acknowledged=sequence - 1)
        yield cmd.encode(cmd.Tick(step))


def replayed_by(tree, logs):
    module, *lines = subprocess.check_output([sys.executable, "-c", REPLAY], cwd=tree, input=logs).decode().splitlines()
    assert module.startswith(str(tree.resolve()))
    return lines


@pytest.mark.exhaustive
@pytest.mark.parametrize("release", PEERS)
def test_random_batches_with_and_without_tokens(release):
    """Replaying random logs gives the same results, work counts and digests as with an earlier release. The logs
    include writes that are refused to tokens and by a full dict."""
    logs = cmd.encode([[*random_log(seed, EARLIER_LEVELS[release])] for seed in range(30)])
    before = replayed_by(sources(release), logs)
    for now, then in zip(replayed_by(ROOT, logs), before, strict=True):
        assert now == then
    for refusal in ("DictFull", "may not write", "may not use the request", "2 leases", "2 locks and jobs", "2 queues"):
        assert any(refusal in line for line in before), refusal
