"""Transactions under faults: every node transfers money, changes duty rosters, and takes and leaves seats.

Meanwhile readers and a watch on each node check that no state has too much or too little money, a duty with nobody on
it (write skew), or too many seats taken (phantoms). At the end, each transfer must have been applied once or not at
all, in agreement with the answer that its client got.
"""

import random
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.chaos import check_bank as bank
from tests.chaos.account import distribution
from tests.chaos.run import ChaosTest
from tests.chaos.work import Work

TELLERS = 3  # threads that transfer money, in each process
PAUSE = 0.05  # mean number of seconds between two transactions of a thread
POLL_INTERVAL = 0.2  # seconds between two checks by a reader
TIMEOUT = 5.0

# -- in the process of a node ---------------------------------------------------------------------------------------


def begin(work: Work) -> None:
    work.start(move_money, threads=TELLERS)
    for loop in (keep_duty, take_seats, look_at_snapshots, look_in_transactions):
        work.start(loop)
    work.start(look_at_changes, watcher=True)


def move_money(work: Work) -> None:
    for name in work.rounds(PAUSE):
        source, target = work.rng.sample(bank.ACCOUNTS, 2)
        amount = work.rng.randrange(1, 40)
        what = {"id": name, "source": source, "target": target, "amount": amount}
        work.call("transfer", what, work.d.transact, transfer, *what.values(), timeout=TIMEOUT)


def transfer(t: Any, name: str, source: str, target: str, amount: int) -> bool:
    """Transfer the amount if the source has enough money. Returns whether it had."""
    if t.get(source, 0) < amount:
        return False
    t[source] -= amount
    t[target] += amount
    t[bank.MOVED + name] = [source, target, amount]
    return True


def keep_duty(work: Work) -> None:
    """Go off duty if the other person of the pair is on duty, or come back."""
    for _ in work.rounds(PAUSE):
        number = work.rng.randrange(bank.PAIRS)
        side = work.rng.choice("ab")
        work.call("duty", {}, work.d.transact, leave_or_come, number, side, timeout=TIMEOUT)


def leave_or_come(t: Any, number: int, side: str) -> None:
    mine = f"duty {number}{side}"
    other = f"duty {number}{'b' if side == 'a' else 'a'}"
    if not t.get(mine, True):
        t[mine] = True
    elif t.get(other, False):
        t[mine] = False


def take_seats(work: Work) -> None:
    """Take a seat if one is free, and often free another one."""
    for name in work.rounds(PAUSE):
        work.call("seat", {}, work.d.transact, sit_or_stand, name, work.rng, timeout=TIMEOUT)


def sit_or_stand(t: Any, name: str, rng: random.Random) -> None:
    taken = [key for key, _ in t.scan(bank.SEAT)]
    if len(taken) < bank.SEATS:
        t[bank.SEAT + name] = 1
    if taken and rng.random() < 0.7:
        del t[rng.choice(taken)]


def note(work: Work, how: str, state: Mapping[str, Any], times: int = 1) -> None:
    work.note("looked", how=how, wrong=bank.wrong_with(state), times=times)


def look_at_snapshots(work: Work) -> None:
    while not work.stopping.wait(POLL_INTERVAL):
        note(work, "snapshot", work.d.snapshot())


def look_in_transactions(work: Work) -> None:
    while not work.stopping.wait(POLL_INTERVAL):
        result = work.call("look", {}, work.d.transact, dict_of, timeout=TIMEOUT)
        if result.error is None:
            note(work, "transaction", result.value)


def dict_of(t: Any) -> dict[str, Any]:
    return {key: t[key] for key in bank.BEGINNING if key in t}


def look_at_changes(work: Work) -> None:
    state: dict[Any, Any] = {}
    looks = 0
    with work.d.watch(snapshot=True, resync=True) as watch:
        while (change := watch.next(0.1)) is not None or not work.over.is_set():
            if change is None:
                continue
            if change.kind == "snapshot":
                state.clear()
            for event in change.events:
                if event.kind == "set" and not event.key.startswith(bank.MOVED):
                    state[event.key] = event.value
                else:
                    state.pop(event.key, None)
            looks += 1
            if bank.wrong_with(state) is not None or looks % 100 == 0:
                note(work, "watch", state, times=100)
        note(work, "watch", state, times=looks % 100)


# -- the chaos test -------------------------------------------------------------------------------------------------


def run(root: Path, *, seconds: float, seed: int, plan: Sequence[str] = ()) -> dict[str, Any]:
    """Run the chaos test and return its summary. For `seconds` and `plan`, see `Faults.inject`."""
    lasting = (0.3, 1.0) if plan else (0.3, 1.0, 2.0, 4.0)
    with ChaosTest(__name__, root, seed, lasting, {"log_retain": 500}) as chaos:
        chaos.nodes[0].do("update", list(bank.BEGINNING.items()))
        chaos.faults.inject(seconds, plan)
        content = chaos.finish()
    return chaos.summary(checked(chaos, content))


def checked(chaos: ChaosTest, content: dict[str, Any]) -> dict[str, Any]:
    """Add all violations to the chaos test, and return the figures for the summary."""
    noted = chaos.noted
    looks = {"snapshot": 0, "transaction": 0, "watch": 0}
    for each in noted.notes_of("looked"):
        looks[each.what["how"]] += each.what["times"]
        if each.what["wrong"] is not None:
            chaos.violated(f"a {each.what['how']} in process {each.pid} showed: {each.what['wrong']}")
    transfers = [
        bank.Transfer(**call.what, done=bool(call.value) if call.ok else False if call.surely_not else None)
        for call in noted.of("transfer")
    ]
    chaos.violations += bank.check_transfers(content, transfers)
    if (final := bank.wrong_with(content)) is not None:
        chaos.violated(f"at the end {final}")
    return {
        "transfers done": sum(each.done is True for each in transfers),
        "transfers without enough money, or refused": sum(each.done is False for each in transfers),
        "transfers with unknown outcome": sum(each.done is None for each in transfers),
        "duties": len(noted.acknowledged("duty")),
        "seats": len(noted.acknowledged("seat")),
        "states looked at": looks,
        "a transfer": distribution(noted.durations("transfer")),
    }
