"""Checks whether a history of dict operations is linearizable: whether one order explains all results and respects real
time.

The specification is a plain `dict` (`history.apply`). The search is that of Wing and Gong, with Lowe's cache of
configurations (the placed operations and the state), as in Porcupine. Calls and returns are in a linked list, and each
operation that was called before the first return may come next. The search takes some shortcuts, which never change the
verdict:

- **Unseen values.** Values that no operation compares with anything can't be told apart by any result, so all of them
  are treated as one.
- **Reads at once.** An operation that can't change the state, given its result (a read, or a failed compare-and-set),
  is placed as soon as it fits. Any valid order that has it later remains valid if it is moved here.
- **Twins.** Of equal operations that may come next, the first to return is placed first, because swapping them changes
  nothing. Of equal unknown ones, the first to be called is placed first, because none of them has to happen.
- **Lost values.** A step is rejected if it removes a value that a remaining operation saw, and no remaining operation
  can write that value again.
- **Transactions** are checked for strict serializability, because each is one operation on several keys. What they read
  is compared by value. So if values repeat, the check misses a key that was changed and changed back, or deleted and
  stored again, between read and commit. It also misses reads whose values are not in the history. Conflicts are always
  allowed.
- **Fewer unknowns win.** An unknown operation never has to happen. So a configuration fails if another one has failed
  that has the same state and the same returned operations, and a subset of its unknown operations. (Suppose that a
  failed configuration could be completed, and take the one nearest to completion: it would lead to another one that is
  nearer.)
"""

import time
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal

from tests.support.history import READS, SPANNING, UNCHECKED, Operation, State, apply

_UNSEEN = sentinel("_UNSEEN")


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of `check`. `assert verdict.ok, verdict` shows the explanation."""

    outcome: Literal["linearizable", "not linearizable", "undecided"]
    explanation: str = ""
    order: tuple[Operation, ...] = ()
    """If linearizable, an order that proves it (key by key if keys were checked one by one)."""

    @property
    def ok(self) -> bool:
        return self.outcome == "linearizable"

    def __str__(self) -> str:
        return self.explanation or self.outcome


def partition_by_key(history: Iterable[Operation]) -> dict[Hashable, list[Operation]]:
    """Split a history into one for each key. It is linearizable if and only if all parts are (locality: Herlihy and
    Wing)."""
    parts: defaultdict[Hashable, list[Operation]] = defaultdict(list)
    for op in history:
        if op.kind in SPANNING:
            raise ValueError(f"belongs to no single key: {op!r}")
        parts[op.key].append(op)
    return dict(parts)


def check(history: Iterable[Operation], *, initial: Mapping[Any, Any] | None = None, seconds: float = 60.0) -> Verdict:
    """Check `history` against a dict that contained `initial` at the start. Keys are checked one by one, unless an
    operation spans several. `seconds` limits the CPU time, so the verdict doesn't depend on the machine's load."""
    operations = list(history)
    start = tuple((initial or {}).items())
    end = time.thread_time() + seconds
    whole = any(op.kind in SPANNING for op in operations)
    parts = [operations] if whole else sorted(partition_by_key(operations).values(), key=len)
    order = list[Operation]()
    late = ""
    for number, part in enumerate(parts):
        held = start if whole else tuple(item for item in start if item[0] == part[0].key)
        now = time.thread_time()
        search = _Search(part, held, now + (end - now) / (len(parts) - number))
        ok = search.run()
        order += search.best
        if ok is False:
            return Verdict("not linearizable", _explain(held, search, min(seconds, 10.0)))
        if ok is None:
            late = late or f"undecided after {seconds} s: {len(part)} operations, the first is {part[0]}"
    return Verdict("undecided", late) if late else Verdict("linearizable", "", tuple(order))


def _explain(initial: State, search: _Search, seconds: float) -> str:
    """Draw the first return that no order explains, if there is enough time. Everything before it is linearizable."""
    returns = search.ops[: search.count]
    limit = time.thread_time() + seconds
    good = search.furthest
    bad = search.count
    step = 1
    order = search.best
    while bad - good > 1:  # gallop from where the search got to: linearizable prefixes are checked faster
        middle = good + step if good + step < bad else (good + bad) // 2
        known = set(map(id, returns[:middle]))
        opened = [op for op in search.ops if id(op) not in known and op.call <= returns[middle - 1].end]
        probe = _Search([*returns[:middle], *(replace(op, ret=None, result=None) for op in opened)], initial, limit)
        if (ok := probe.run()) is None:
            break
        good, bad, step, order = (middle, bad, step * 2, probe.best) if ok else (good, middle, 1, order)
    state = initial
    culprit = returns[good]  # if time ran out, the return where the search got stuck
    for op in order:
        state = apply(state, op)[0]
    placed = {(op.client, op.call) for op in [*order, culprit]}
    waiting = [op for op in search.ops if op.call <= culprit.end and (op.client, op.call) not in placed]
    rows = [("  ", op) for op in order[-8:]] + [("? ", op) for op in waiting[:24]] + [("! ", culprit)]
    stamps = sorted({stamp for _, op in rows for stamp in (op.call, op.end)})
    width = max(len(str(op)) for _, op in rows)
    end = "fits nowhere" if bad - good == 1 else "is where time ran out"
    lines = [
        f"not linearizable: some order explains the first {good} of {len(returns)} returns, none the first {bad}",
        f"such an order ends with the unmarked ones and leaves {dict(state)}; ? is waiting; ! {end}",
    ]
    for mark, op in rows:
        left = stamps.index(op.call)
        right = stamps.index(op.end)
        bar = " " * left + "[" + "-" * (right - left) + (">" if op.ret is None else "]")
        lines.append(f"{mark}{op!s:<{width}}  {bar}  {op.call}..{'' if op.ret is None else op.ret}")
    return "\n".join(lines)


def _shape(op: Operation, seen: set[Any]) -> Operation:
    """Return what `op` does to the dict, without client and times. All unseen values become one."""
    argument = op.argument
    if op.kind == "update":
        argument = [(key, value if (key, value) in seen else _UNSEEN) for key, value in argument]
    elif op.kind == "transact":
        argument = (argument[0], [(k, v if v is None or (k, v) in seen else _UNSEEN) for k, v in argument[1]])
    elif op.kind == "compare_and_set":
        argument = (argument[0], argument[1] if (op.key, argument[1]) in seen else _UNSEEN)
    elif op.kind in {"set", "add"} and (op.key, argument) not in seen:
        argument = _UNSEEN
    if op.ret is None:
        return Operation("", 0, None, "delete" if op.kind == "pop" else op.kind, op.key, argument)
    return Operation("", 0, 0, op.kind, op.key, argument, None if op.kind in UNCHECKED else op.result)


class _Search:
    """A search for an order of `history`, which gives up at the time `limit`. Operations are numbered in the order in
    which they return."""

    def __init__(self, history: Iterable[Operation], initial: State, limit: float) -> None:
        ops = sorted(
            (op for op in history if op.ret is not None or op.kind not in READS), key=lambda op: (op.end, op.call)
        )
        self.ops = ops
        self.limit = limit
        self.configurations = 0
        self.furthest = -1
        self.best: list[Operation] = []  # an order that has all operations numbered below `furthest`
        count = sum(op.ret is not None for op in ops)
        self.count = count
        seen = {item for op in ops for item in op.saw()}
        seen.update((op.key, op.argument[0]) for op in ops if op.kind == "compare_and_set")
        seen.update(item for op in ops if op.kind == "transact" for item in op.argument[0])
        shapes: dict[Operation, int] = {}
        self.shape = [shapes.setdefault(_shape(op, seen), len(shapes)) for op in ops]
        self.shapes = list(shapes)
        self.reads = [op.only_reads() for op in shapes]
        self.writes = [op.writes() for op in shapes]
        self.saw = [op.saw() for op in shapes]
        # These two count only the operations that are not placed yet.
        self.writers = Counter(item for shape in self.shape for item in self.writes[shape])
        self.seers = Counter(item for shape in self.shape for item in self.saw[shape])
        self.unknown: defaultdict[int, list[int]] = defaultdict(list)
        for number in range(count, len(ops)):
            self.unknown[self.shape[number]].append(number)
        # The linked list. Event n is the call of operation n, and event count + n is its return. The last event is the
        # head.
        events = [(op.call, False, number) for number, op in enumerate(ops[:count])]
        events += [(op.end, True, count + number) for number, op in enumerate(ops[:count])]
        ring = [2 * count, *(event for _, _, event in sorted(events))]
        self.after = [0] * len(ring)
        self.before = [0] * len(ring)
        for left, right in zip(ring, ring[1:] + ring[:1], strict=True):
            self.after[left] = right
            self.before[right] = left
        self.trail: list[int] = []  # the placed operations, in order
        self.placed = 0  # bit n is set if the returned operation n is in the trail
        self.states = [initial]
        self.numbers = {initial: 0}
        self.steps: dict[tuple[int, int], tuple[int, State] | None] = {}

    def run(self) -> bool | None:
        """Return whether there is an order, or None if time is up. The search is depth-first. Each entry of the stack
        says what to undo and what to try next."""
        state = 0
        used = 0  # bit n of `used` is set if the unknown operation count + n is in the trail
        tried: defaultdict[tuple[int, int, int], list[int]] = defaultdict(list)
        stack: list[tuple[int, Iterator[tuple[int, int, int]]]] = []
        while True:
            candidates, first = self._place_reads(state)
            if first > self.furthest:
                self.furthest = first
                self.best = [self.ops[number] for number in self.trail]
            if not candidates:
                return True
            self.configurations += 1
            if self.configurations % 256 == 0 and time.thread_time() > self.limit:
                return None
            rivals = tried[first, self.placed >> first, state]
            if not any(rival & used == rival for rival in rivals):
                rivals.append(used)
                stack.append((len(self.trail), self._choices(candidates, first, state, used)))
            while stack:
                mark, choices = stack[-1]
                self._take_back(mark)
                if (choice := next(choices, None)) is not None:
                    number, state, used = choice
                    self._place(number)
                    break
                stack.pop()
            else:
                return False

    def _place_reads(self, state: int) -> tuple[list[int], int]:
        """Place every read that fits. Returns the returned operations that may come next, and the one that returns
        first."""
        while True:
            candidates = []
            progress = False
            event = self.after[-1]
            while event < self.count:
                following = self.after[event]
                shape = self.shape[event]
                if self.reads[shape] and self._step(state, shape):
                    self._place(event)
                    progress = True
                else:
                    candidates.append(event)
                event = following
            if not progress:
                return candidates, event - self.count

    def _choices(self, candidates: list[int], first: int, state: int, used: int) -> Iterator[tuple[int, int, int]]:
        """Yield the steps to try: the operation, the state after it, and the unknown operations that are used by
        then."""
        turns = [(number, used) for number in sorted(candidates)]  # the first to return comes first
        for twins in self.unknown.values():
            number = next((twin for twin in twins if not used >> twin - self.count & 1), -1)
            if number >= 0 and self.ops[number].call <= self.ops[first].end:
                turns.append((number, used | 1 << number - self.count))
        tried = set()
        for number, then in turns:
            shape = self.shape[number]
            if shape not in tried and (step := self._step(state, shape)):
                after, lost = step
                loses = (not self.writers[item] and self.seers[item] > self.saw[shape].count(item) for item in lost)
                if not (number >= self.count and after == state) and not any(loses):
                    yield number, after, then
            tried.add(shape)

    def _step(self, state: int, shape: int) -> tuple[int, State] | None:
        """Return the state after an operation of this shape, and the items that it removes. Returns None if its result
        would be different."""
        if (state, shape) not in self.steps:
            op = self.shapes[shape]
            before = self.states[state]
            after, result = apply(before, op)
            fits = op.ret is None or op.kind in UNCHECKED or result == op.result
            number = self.numbers.setdefault(after, len(self.states))
            self.states += [after] if number == len(self.states) else []
            self.steps[state, shape] = (number, tuple(set(before).difference(after))) if fits else None
        return self.steps[state, shape]

    def _place(self, number: int) -> None:
        self.trail.append(number)
        self._count(self.shape[number], -1)
        if number < self.count:
            self.placed ^= 1 << number
            for event in (number, number + self.count):
                before = self.before[event]
                after = self.after[event]
                self.after[before] = after
                self.before[after] = before

    def _take_back(self, mark: int) -> None:
        while len(self.trail) > mark:
            number = self.trail.pop()
            self._count(self.shape[number], 1)
            if number < self.count:
                self.placed ^= 1 << number
                for event in (number + self.count, number):
                    self.after[self.before[event]] = event
                    self.before[self.after[event]] = event

    def _count(self, shape: int, by: int) -> None:
        for item in self.writes[shape]:
            self.writers[item] += by
        for item in self.saw[shape]:
            self.seers[item] += by
