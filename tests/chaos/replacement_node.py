"""The program on every machine of `replacement`. It has no arguments, and finds its address by itself.

It writes new keys all the time, and appends those that were acknowledged to `../acknowledged`. For each question on its
standard input, it prints a line of JSON.
"""

import json
import logging
import socket
import sys
import threading
import time
from contextlib import suppress
from itertools import count
from typing import Any

from replidict import NotCommitted, Options, OutcomeUnknown, ReadTimeout, ReplicatedDict

NAME = "dict.internal"
PORT = 7000
OPTIONS = Options(replace_after=3.0, forget_after=6.0)


def write(d: ReplicatedDict[str, str], me: str) -> None:
    with open("../acknowledged", "ab", buffering=0) as acknowledged:
        for number in count():
            key = f"{me}/{number}"
            with suppress(NotCommitted, OutcomeUnknown):
                d[key] = key
                acknowledged.write(f"{key}\n".encode())
            time.sleep(0.02)


def answer(d: ReplicatedDict[str, str], question: str) -> Any:
    """Answer a question, or return None if the node can't reach a majority."""
    with suppress(NotCommitted, OutcomeUnknown, ReadTimeout):
        if question == "content":
            d.barrier()
            return d.snapshot()
        members = d.members() if d.wait_ready(1) else []
        d["probe"] = "probe"  # the members that were listed are committed once a later write is
        return {each.address: "leader" if each.is_leader else "voter" if each.voter else "standby" for each in members}
    return None


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    me = f"{socket.gethostbyname(socket.gethostname())}:{PORT}"
    d = ReplicatedDict[str, str](
        "data", address=me, discover=f"{NAME}:{PORT}", voter_count=3, secret="the same on every machine",
        options=OPTIONS, timeout=2.0,
    )  # fmt: skip
    threading.Thread(target=write, args=(d, me), daemon=True).start()
    for question in sys.stdin:
        print(json.dumps(answer(d, question.strip())), flush=True)


if __name__ == "__main__":
    main()
