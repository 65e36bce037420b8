"""A script that applies the logs from its standard input, and prints the results. It works with earlier releases."""

import sys

import msgspec

try:
    from replidict.fsm import state_machine
    from replidict.fsm.values.codec import DEFAULT_CODEC
except ModuleNotFoundError:  # up to 0.8.0
    from replidict.machine import state_machine
    from replidict.machine.codec import DEFAULT_CODEC

LOW_LIMITS = {
    "PER_ENTRY_MAX": 3,
    "GAPS_KEPT": 2,
    "LEASES_MAX": 2,
    "REQUESTS_MAX": 20,
    "SERIES_MAX": 2,
    "REPLIES_MAX": 2,
}
LOW_LIMITS["PIECE"] = LOW_LIMITS["PER_ENTRY_MAX"]  # its name up to 0.8.0


def lower_limits(patch):
    """Let short logs reach the limits of the state machine. `patch` works like `setattr`."""
    for name, module in [*sys.modules.items()]:
        if name.startswith(state_machine.__package__):
            for limit in LOW_LIMITS.keys() & vars(module):
                patch(module, limit, LOW_LIMITS[limit])


def main():
    print(state_machine.__file__)
    lower_limits(setattr)
    for log in msgspec.msgpack.decode(sys.stdin.buffer.read()):
        machine = state_machine.StateMachine(DEFAULT_CODEC)
        for index, command in enumerate(log, 1):
            outcome = machine.apply(index, command)
            if hasattr(outcome, "operations"):  # they only repeat the command, and earlier releases lack them
                outcome = msgspec.structs.replace(outcome, operations=[])
            shown = ascii(outcome).replace(", operations=[]", "")
            work = machine._token_work
            machine.take_changes()
            events = [(event.position, event.revision) for events in machine.take_events() for event in events]
            print(f"{machine.digest().hex()} {events} {work}\t{shown}")


if __name__ == "__main__":
    main()
