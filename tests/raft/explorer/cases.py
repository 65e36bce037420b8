"""The cases: where each search starts, and what may happen in it."""

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class Case:
    """A situation, and the actions that may follow it. Each action happens at most once, at any moment.

    An action is a verb, optionally followed by where it may happen, and to whom. So "remove ab c" lets a or b remove c.

        write, heartbeat, add, remove, transfer    only at a leader
        read                                       a linearizable read begins
        timeout                                    the election timer expires, or a leader checks for its majority
        cut                                        a connection breaks
        crash                                      the node restarts from its disk
        wipe                                       the node loses its disk, and stays down until it is added again
        compact                                    the node discards the entries that it has applied

    A *twist* is an action that changes another move:

        powercut     the node sends what it sends before its next sync, and crashes instead of syncing
        batch        the node handles a message, but takes no step until its next event
        duplicate    a message arrives again, after all others that are on its link
        drop         a message is lost, although its connection stays open

    The script begins when a leads term 1, and its first entry is committed. Beside actions, a script can say:

        run, run ab    all nodes, or a and b, exchange messages until they fall silent
        deliver a b    b gets what a has sent to it
        elect b cd     b stands until it has just won with the votes of c and d
    """

    situation: str
    """What the script leads to, in words."""
    script: str = ""
    voters: str = "abc"
    spares: str = ""
    """The nodes that are not members at first."""
    actions: str = ""
    among: str = ""
    """If set, only these nodes exchange messages during the search."""
    leases: bool = False
    one_entry_per_message: bool = False
    long_entries: bool = False
    """Whether a node sends its signs of life while it applies an entry. A leader's include its commit index."""

    @property
    def names(self) -> str:
        return self.voters + self.spares

    @property
    def action_list(self) -> tuple[str, ...]:
        return tuple(self.actions.split(", "))

    def then(self, actions: str, **settings: object) -> Case:
        """Return the case in which these actions follow this situation."""
        return replace(self, actions=actions, **settings)


ONE = Case("a is the only member.", voters="a", spares="b")
TWO = Case("a leads b.", voters="ab")
THREE = Case("a leads b and c.")
FIVE = Case("a leads four other voters.", voters="abcde")

WRITING = Case("a has sent entry 2 to b and c.", "write a")
RIVALS = Case("The leader a has restarted, and b and c ask for pre-votes.", "crash a; run; timeout b; timeout c")
IMPATIENT = Case(
    "The leader a has restarted. b has given way to c, but now asks for pre-votes, too.",
    "crash a; run; timeout c; deliver c b; timeout b",
)
AHEAD = Case(
    "The leader a has restarted, and has granted b a pre-vote.",
    "crash a; run; timeout b; deliver b a; deliver b c; cut b c; run bc",
)
OUTVOTED = Case(
    "b stands in term 2, which c has just won with the votes of d and e.",
    "crash a; run; timeout b; deliver b a; deliver b c; deliver a b; deliver c b; elect c de",
    voters="abcde",
)
WIPED = Case("a leads b and c, and c has lost its disk.", "wipe c; run")
DEPOSED = Case("c leads d and e, but a and b don't know.", "elect c de; run cde", voters="abcde")
READING = Case("b has asked a for a read index, and has then elected c.", "read b; elect c b; run bc")

ISOLATE_A = "cut a b; cut a c"
DIVERGE = f"{ISOLATE_A}; write a; write a; elect b c; run bc"
DIVERGED = Case("a is cut off with two uncommitted entries, and c leads term 3.", f"{DIVERGE}; transfer b c; run bc")
COMPACTED = Case(
    "a is cut off with two uncommitted entries, and the new leader b has compacted its log.",
    f"{DIVERGE}; compact b",
)
FIGURE_8 = Case(
    "a and c have different entries at index 2, and a has just won term 3.",
    f"{ISOLATE_A}; write a; elect c b; elect a b",
)

SEND_TO_B = "write a; write a; write a; deliver a b"
REPLACE_ENTRIES = "elect c de; run cde; run acde"
LATE_ANSWER = Case(
    "a leads five voters again, and b's acknowledgements of entries that were replaced are still on their way.",
    f"{SEND_TO_B}; {REPLACE_ENTRIES}; transfer c a; run acde",
    voters="abcde",
)
OLD_ANSWER = Case(
    "b has acknowledged entries to a, which the new leader c has replaced on all voters but b.",
    f"{SEND_TO_B}; deliver b a; {REPLACE_ENTRIES}",
    voters="abcde",
)

LEARNER = Case("a leads b, and has added c as a learner.", "add a; run ab", voters="ab", spares="c")
DEPOSED_WITH_LEARNER = Case(
    "a has added d as a learner, and doesn't know that b leads now.",
    "add a; deliver a b; deliver b a; elect b c; run bc",
    spares="d",
)
LOST_REMOVAL = Case(
    "a is cut off, and has begun to remove d. b has just been elected by c and d.",
    f"{ISOLATE_A}; cut a d; remove a d; elect b cd",
    voters="abcd",
)
HALF_REMOVED = Case(
    "a leads four voters, and has begun to remove d. It can only reach d.",
    f"{ISOLATE_A}; remove a d",
    voters="abcd",
)

RENEWING = Case("a has sent heartbeats, and c has answered.", "heartbeat a; deliver a c", leases=True)
SEEMS_DEAD = Case("a holds a lease, but seems dead to b and c.", f"{ISOLATE_A}; deliver a b; deliver a c", leases=True)
LEASE_FROM_C = Case(
    "a holds a lease thanks to c, and b has timed out.",
    10 * "heartbeat a; run ac; " + "timeout b",
    leases=True,
)

QUICK_CASES = {
    "write": THREE.then("write, powercut"),
    "resend": THREE.then("write, write, cut, duplicate", among="ab", one_entry_per_message=True),
    "diverged": DIVERGED.then("heartbeat c, powercut", among="ac", one_entry_per_message=True),
    "snapshot": COMPACTED.then("write b, heartbeat b, cut", among="ab"),
    "late-answer": LATE_ANSWER.then("write a", among="abc"),
    "old-answer": OLD_ANSWER.then("transfer c a", among="acd"),
    "figure-8": FIGURE_8.then("heartbeat a", one_entry_per_message=True),
    "busy": FIVE.then("write, write", among="abc", long_entries=True),
    "busy-diverged": DIVERGED.then("write c", one_entry_per_message=True, long_entries=True),
    "rivals": RIVALS.then("powercut a"),
    "repeated-vote": OUTVOTED.then("duplicate, powercut", among="ab"),
    "deposed": THREE.then("timeout b, read"),
    "new-leader": WRITING.then("timeout b, read b"),
    "five-read": DEPOSED.then("read, duplicate, cut", among="ab"),
    "lease-transfer": THREE.then("transfer a b, read a", leases=True),
    "lease-restart": LEASE_FROM_C.then("crash c, timeout b", among="bc"),
    "one-to-two": ONE.then("add, powercut, timeout, read"),
    "two-to-one": TWO.then("remove, powercut, timeout, read"),
    "three-to-one": THREE.then("remove a, remove a, timeout b"),
    "four-to-three": LOST_REMOVAL.then("remove b", among="bcd"),
    "removal-undone": LOST_REMOVAL.then("heartbeat b, powercut a", among="ab"),
    "removal-restart": HALF_REMOVED.then("crash, crash", among="ad"),
    "removal-orphaned": HALF_REMOVED.then("wipe a", among="ad"),
}

DEEP_CASES = {
    "one-of-each": THREE.then("write, timeout, powercut"),
    "two-timeouts": THREE.then("write a, timeout b, timeout c"),
    "two-voters": TWO.then("write, remove, powercut, timeout, drop"),
    "impatient-rival": IMPATIENT.then("powercut a"),
    "unsynced-vote": AHEAD.then("batch b, powercut b, timeout c"),
    "unsynced-write": THREE.then("write a, powercut a, timeout b"),
    "unsynced-removal": THREE.then("remove a b, powercut a, timeout b"),
    "snapshot-transfer": COMPACTED.then("transfer b c"),
    "snapshot-powercut": COMPACTED.then("remove b c, heartbeat b, powercut a", among="ab"),
    "busy-deposed": WRITING.then("timeout b", long_entries=True),
    "busy-figure-8": FIGURE_8.then("heartbeat a", one_entry_per_message=True, long_entries=True),
    "busy-snapshot": COMPACTED.then("write b", long_entries=True),
    "busy-removal": THREE.then("remove a, powercut a", long_entries=True),
    "busy-lease": TWO.then("write, transfer, read", leases=True, long_entries=True),
    "wiped": WIPED.then("remove a c, add, timeout b"),
    "read-write": THREE.then("write a, timeout b, read"),
    "read-restart": READING.then("read, crash b, duplicate", among="ab"),
    "read-removal": THREE.then("remove a, timeout b, read"),
    "read-promotion": LEARNER.then("read c, timeout b"),
    "learner-read": DEPOSED_WITH_LEARNER.then("read, cut", among="ad"),
    "lease-removal": THREE.then("transfer a b, remove, heartbeat a", leases=True),
    "lease-two": TWO.then("transfer, remove, powercut, timeout", leases=True),
    "lease-growth": ONE.then("add, transfer, powercut, timeout", leases=True),
    "lease-expiry": RENEWING.then("timeout b"),
    "lease-seems-dead": SEEMS_DEAD.then("timeout b", among="bc"),
}

CASES = QUICK_CASES | DEEP_CASES
