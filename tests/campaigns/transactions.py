"""Transactions under faults: every node transfers money, changes duty rosters, and takes and leaves seats.

Meanwhile readers and a watch on each node check that no state has too much or too little money, a duty with nobody on
it (write skew), or too many seats taken (phantoms). At the end, each transfer must have been applied once or not at
all, as its client was told.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from tests.campaigns.account import Account, distribution
from tests.campaigns.check_bank import (
    ACCOUNTS,
    BEGINNING,
    MOVED,
    PAIRS,
    SEAT,
    SEATS,
    Transfer,
    check_transfers,
    wrong_with,
)
from tests.campaigns.run import Campaign
from tests.campaigns.work import Journals, Work, read

TELLERS = 3  # threads that transfer money, in each process
PAUSE = 0.05  # mean number of seconds between two transactions of a thread
LOOK_EVERY = 0.2  # seconds between two checks by a reader
TIMEOUT = 5.0

# -- in the process of a node ---------------------------------------------------------------------------------------


def loops(work: Work) -> tuple[list[Callable[[], None]], list[Callable[[], None]]]:
    tellers = [partial(move_money, work, number) for number in range(TELLERS)]
    others = [partial(each, work) for each in (keep_duty, take_seats, look_at_snapshots, look_in_transactions)]
    return [*tellers, *others], [partial(look_at_changes, work)]


def move_money(work: Work, number: int) -> None:
    rng, count = work.rng, 0
    while not work.stopping.is_set():
        work.pause(PAUSE)
        count += 1
        (source, target), amount = rng.sample(ACCOUNTS, 2), rng.randrange(1, 40)
        what = {"id": f"{work.name}.{number}.{count}", "source": source, "target": target, "amount": amount}
        work.call("transfer", what, work.d.transact, transfer, *what.values(), timeout=TIMEOUT)


def transfer(t: Any, name: str, source: str, target: str, amount: int) -> bool:
    """Transfer the amount if the source has enough money. Returns whether it had."""
    if t.get(source, 0) < amount:
        return False
    t[source] -= amount
    t[target] += amount
    t[MOVED + name] = [source, target, amount]
    return True


def keep_duty(work: Work) -> None:
    """Go off duty if the other person of the pair is on duty, or come back."""
    while not work.stopping.is_set():
        work.pause(PAUSE)
        number, side = work.rng.randrange(PAIRS), work.rng.choice("ab")
        work.call("duty", {}, work.d.transact, leave_or_come, number, side, timeout=TIMEOUT)


def leave_or_come(t: Any, number: int, side: str) -> None:
    mine, other = f"duty {number}{side}", f"duty {number}{'b' if side == 'a' else 'a'}"
    if not t.get(mine, True):
        t[mine] = True
    elif t.get(other, False):
        t[mine] = False


def take_seats(work: Work) -> None:
    """Take a seat if one is free, and often free another one."""
    count = 0
    while not work.stopping.is_set():
        work.pause(PAUSE)
        count += 1
        work.call("seat", {}, work.d.transact, sit_or_stand, f"{work.name}.{count}", work.rng, timeout=TIMEOUT)


def sit_or_stand(t: Any, name: str, rng: random.Random) -> None:
    taken = [key for key, _ in t.scan(SEAT)]
    if len(taken) < SEATS:
        t[SEAT + name] = 1
    if taken and rng.random() < 0.7:
        del t[rng.choice(taken)]


def note(work: Work, how: str, state: Mapping[str, Any]) -> None:
    work.journal.note("looked", how=how, wrong=wrong_with(state))


def look_at_snapshots(work: Work) -> None:
    while not work.stopping.wait(LOOK_EVERY):
        note(work, "snapshot", work.d.snapshot())


def look_in_transactions(work: Work) -> None:
    while not work.stopping.wait(LOOK_EVERY):
        told = work.call("look", {}, work.d.transact, dict_of, timeout=TIMEOUT)
        if told.error is None:
            note(work, "transaction", told.value)


def dict_of(t: Any) -> dict[str, Any]:
    return {key: t[key] for key in BEGINNING if key in t}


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
                if event.kind == "set" and not event.key.startswith(MOVED):
                    state[event.key] = event.value
                else:
                    state.pop(event.key, None)
            looks += 1
            if wrong_with(state) is not None or looks % 100 == 0:
                work.journal.note("looked", how="watch", wrong=wrong_with(state), times=100)
        work.journal.note("looked", how="watch", wrong=wrong_with(state), times=looks % 100)


# -- the campaign ---------------------------------------------------------------------------------------------------


def run(
    root: Path,
    *,
    seconds: float,
    seed: int,
    say: Callable[[str], None] = lambda line: None,
    plan: Sequence[str] = (),
) -> dict[str, Any]:
    """Run the campaign and return its summary. `plan` lists the faults to inject; if it is empty, random ones are
    injected for `seconds`."""
    lasting = (0.3, 1.0) if plan else (0.3, 1.0, 2.0, 4.0)
    with Campaign(__name__, root, seed, say, lasting, options={"log_retain": 500}) as campaign:
        campaign.nodes[0].do("update", list(BEGINNING.items()))
        content = campaign.run(seconds, plan)
    noted = read(campaign.journals)
    return campaign.summary(noted, checked(campaign.account, noted, content))


def checked(account: Account, noted: Journals, content: dict[str, Any]) -> dict[str, Any]:
    """Add all violations to the account, and return the figures for the summary."""
    looks = {"snapshot": 0, "transaction": 0, "watch": 0}
    for each in noted.notes:
        if each.kind == "looked":
            looks[each.what["how"]] += each.what.get("times", 1)
            if each.what["wrong"] is not None:
                account.violated(f"a {each.what['how']} in process {each.pid} showed: {each.what['wrong']}")
    calls = list(noted.of("transfer"))
    transfers = [
        Transfer(**call.what, done=bool(call.value) if call.ok else False if call.surely_not else None)
        for call in calls
    ]
    account.violations += check_transfers(content, transfers) + noted.broken()
    final = wrong_with(content)
    account.violations += [] if final is None else [f"at the end {final}"]
    return {
        "transfers done": sum(each.done is True for each in transfers),
        "transfers without enough money, or refused": sum(each.done is False for each in transfers),
        "transfers with unknown outcome": sum(each.done is None for each in transfers),
        "duties": sum(call.ok for call in noted.of("duty")),
        "seats": sum(call.ok for call in noted.of("seat")),
        "states looked at": looks,
        "a transfer": distribution(call.ret - call.call for call in calls if call.ok and call.ret is not None),
    }
