"""Checks that all watchers get the same changes: every change once, complete and in order. Pure functions."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

type Events = list[list[Any]]
"""Each event is a list of kind, key, value and previous value."""

type State = dict[str, Any]


@dataclass
class Feed:
    """What a watch delivered, in order."""

    name: str
    wants: Callable[[str], bool] | None = None
    """Whether a key is watched; None if all are."""
    changes: list[tuple[int, str, Events]] = field(default_factory=list)
    """The revision, kind and events of each change."""
    after: int | None = None
    """The revision after which the watch begins, or None if it begins with the first change that it delivers."""
    until: int | None = None
    """The revision up to which everything had been delivered at the end, if that is known."""

    def keys(self, events: Events) -> Events:
        """Return the events whose keys are watched."""
        return events if self.wants is None else [event for event in events if self.wants(event[1])]


@dataclass(frozen=True)
class Write:
    """A command. Each value that it stored contains its id and the number of keys that it changed."""

    id: str
    revision: int | None = None
    """The revision that the client got, or None if it got none."""


class Truth:
    """The history of the dict, reconstructed from all watches of all keys."""

    def __init__(self, feeds: Iterable[Feed]) -> None:
        self.violations: list[str] = []
        self.log: dict[int, Events] = {}
        self.states: dict[int, tuple[str, State]] = {}
        """For each revision with a snapshot: the name of the watch that delivered it, and the state."""
        self._source: dict[int, str] = {}
        for feed in feeds:
            for revision, kind, events in feed.changes if feed.wants is None else ():
                if kind == "snapshot":
                    self._snapshot(feed.name, revision, events)
                elif self.log.setdefault(revision, events) != events:
                    self.violations.append(
                        f"{feed.name} delivered {events} of revision {revision}, and {self._source[revision]} "
                        f"{self.log[revision]}"
                    )
                else:
                    self._source.setdefault(revision, feed.name)
        self.states_at = self._fold()

    def _snapshot(self, name: str, revision: int, events: Events) -> None:
        state = {key: value for _, key, value, _ in events}
        other, known = self.states.setdefault(revision, (name, state))
        if known != state:
            self.violations.append(f"{name} and {other} delivered different snapshots of revision {revision}")

    def _fold(self) -> Callable[[int], State | None]:
        """Check each change and snapshot against the state before it.

        Returns a function that gives the state at the revision of a snapshot or at the last one, or None if it is
        unknown.
        """
        state: State | None = {} if 1 in self.log else None
        kept: dict[int, State] = {}
        last = max([*self.log, *self.states], default=0)
        for revision in range(1, last + 1):
            events = self.log.get(revision)
            if events is None:
                state = None
            elif state is not None:
                self.violations += fold(state, events, f"revision {revision}")
            if revision in self.states:
                name, snapshot = self.states[revision]
                if state is not None and state != snapshot:
                    self.violations.append(f"{name}: its snapshot of revision {revision} is not the state")
                state = dict(snapshot)
                kept[revision] = dict(snapshot)
        if state is not None:
            kept[last] = state
        self.last = last
        return kept.get


def fold(state: State, events: Events, what: str) -> list[str]:
    """Apply a change to a state. Returns a message for each event whose previous value is wrong."""
    wrong = []
    for kind, key, value, previous in events:
        if state.get(key) != previous:
            wrong.append(f"{what}: {kind} of {key!r} says that it was {previous!r}, and it was {state.get(key)!r}")
        if kind == "set":
            state[key] = value
        else:
            state.pop(key, None)
    return wrong


def check_feed(feed: Feed, truth: Truth) -> list[str]:
    """Check that a watch delivered each change of its keys once, complete and in order, and nothing else."""
    wrong: list[str] = []
    last = feed.after
    state = None if feed.after != 0 else dict[str, Any]()
    wanted = sorted(revision for revision, events in truth.log.items() if feed.keys(events))
    at = 0
    for revision, kind, events in [*feed.changes, (feed.until, "the end", [])]:
        if revision is None:
            break
        if last is not None and (revision < last or (revision == last and kind == "changes")):
            wrong.append(f"revision {revision} comes after {last}")
            continue
        while at < len(wanted) and (wanted[at] < revision or (kind == "the end" and wanted[at] == revision)):
            if last is not None and wanted[at] > last and kind != "snapshot":
                wrong.append(f"revision {wanted[at]} was not delivered between {last} and {revision}")
            at += 1
        if kind == "snapshot":
            state = {key: value for _, key, value, _ in events}
        elif kind == "changes":
            if revision in truth.log and feed.keys(truth.log[revision]) != events:
                wrong.append(f"of revision {revision} it delivered {events}, not {feed.keys(truth.log[revision])}")
            if state is not None:
                wrong += fold(state, events, f"revision {revision}")
        last = revision
    held = truth.states_at(feed.until) if feed.until is not None else None
    if state is not None and held is not None:
        expected = {key: value for key, value in held.items() if feed.wants is None or feed.wants(key)}
        if state != expected:
            wrong.append(f"its changes make {len(state)} keys, and the dict holds {len(expected)}")
    return [f"{feed.name}: {each}" for each in wrong]


def check_writes(truth: Truth, acknowledged: Iterable[Write], refused: Iterable[str]) -> tuple[list[str], int]:
    """Check that each acknowledged command was applied once and as a whole, and that no refused one was applied.

    Returns the errors, and the number of acknowledged commands that no watch could have seen.
    """
    wrong: list[str] = []
    seen: defaultdict[str, list[int]] = defaultdict(list)
    for revision, events in truth.log.items():
        commands = Counter(event[2][0] for event in events if isinstance(event[2], list))
        for command in commands:
            seen[command].append(revision)
            (size,) = {event[2][1] for event in events if isinstance(event[2], list) and event[2][0] == command}
            if len(commands) > 1 or size != len(events):
                wrong.append(f"revision {revision} is no whole command: {events}")
    wrong += [f"{command} happened at revisions {at}" for command, at in seen.items() if len(at) > 1]
    wrong += [f"{command} was refused, and happened" for command in refused if command in seen]
    whole = len(truth.log) == truth.last
    unseen = 0
    for write in acknowledged:
        if write.id in seen:
            if write.revision is not None and write.revision not in seen[write.id]:
                wrong.append(f"{write.id} was acknowledged as {write.revision}, and happened at {seen[write.id]}")
        elif whole or (write.revision is not None and write.revision in truth.log):
            wrong.append(f"{write.id}, acknowledged as revision {write.revision}, was never delivered")
        else:
            unseen += 1
    return wrong, unseen


def check_final(truth: Truth, content: State) -> list[str]:
    """Check that the changes add up to the final content of the dict."""
    made = truth.states_at(truth.last)
    if made is None:
        return ["no watch delivered the last change"]
    if made != content:
        return [f"the changes make {len(made)} keys, and the dict holds {len(content)}, or others"]
    return []
