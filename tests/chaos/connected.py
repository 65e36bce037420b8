"""Connected clients under load, while a client's node or the leader is killed, paused or cut off.

Each node has a network namespace of its own, on a bridge. Everything runs inside new network, mount and process
namespaces, so all traffic stays there, and everything disappears with them. One node is faulty at a time, so a majority
can always be reached, and each fault lasts at least until all clients have written again. One client copies all keys,
one some, and one none.

These are violations: a call fails; a write is lost or applied twice; a read goes back; the history is not linearizable;
a watch misses or repeats a change; a client loses its lock or its registration; two clients hold one lock; a client
sees a change in one key, but not an earlier one in another; a client's copy differs.
"""

import json
import os
import random
import secrets
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise, product
from math import inf
from pathlib import Path
from typing import Any

from replidict import ReplicatedDict
from tests.chaos import connected_client, shared
from tests.chaos.account import Account, distribution
from tests.chaos.work import COPIES, Journals, read
from tests.support import linearizability
from tests.support.clusters import wait_until
from tests.support.history import Operation
from tests.support.namespaces import IN_NAMESPACES, ip, make_bridge
from tests.support.serving import ROOT

CLIENTS_HOST = "10.0.0.254"
HOSTS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
ADDRESSES = [f"{host}:7000" for host in HOSTS]

FAULTS = ("kill", "pause", "unplug", "cut from the members", "cut from the clients")
VICTIMS = ("a client's node", "the leader")
LASTING = (0.0, 0.0, 1.0, 3.0, 11.0)
"""The shortest durations of a fault, in seconds. The last one exceeds the ttl of the locks."""

NODE = """
import logging, os, sys
from replidict import ReplicatedDict
path, address, *peers = sys.argv[1:]
logging.basicConfig(level=logging.INFO, filename=f"{path}.log", format="%(asctime)s %(message)s")
d = ReplicatedDict(path, address=address, peers=peers, secret=os.environ["REPLIDICT_SECRET"])
for line in sys.stdin:
    print(d.status().leader if d.wait_ready(60) else None, flush=True)
"""


class Program:
    """A process that answers each line of its input with one line."""

    def __init__(self, *command: str | Path) -> None:
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)

    def send(self, line: str) -> None:
        print(line, file=self.process.stdin)

    def receive(self) -> str:
        line = self.process.stdout.readline()
        assert line, f"process {self.process.pid} has ended"
        return line.strip()

    def ask(self, line: str) -> str:
        self.send(line)
        return self.receive()


class Node:
    """A member in a network namespace of its own."""

    def __init__(self, root: Path, number: int) -> None:
        self._name = f"n{number}"
        self._host = HOSTS[number]
        self._root = root
        self.address = ADDRESSES[number]
        ip(f"netns add {self._name}")
        ip(f"link add {self._name} type veth peer name eth0 netns {self._name}")
        ip(f"link set {self._name} master lan up")
        ip(f"-n {self._name} addr add {self._host}/16 dev eth0")
        ip(f"-n {self._name} link set eth0 up")
        ip(f"-n {self._name} link set lo up")
        self._start()

    def _start(self) -> None:
        program = [sys.executable, "-c", NODE, self._root / self._name, self.address, *ADDRESSES]
        self._program = Program("ip", "netns", "exec", self._name, *program)

    def leader(self) -> str:
        """Wait until this node is ready, and return the address of its leader, or "None"."""
        return self._program.ask("")

    @contextmanager
    def suffering(self, fault: str) -> Iterator[None]:
        process = self._program.process
        if fault == "kill":
            with process:
                process.kill()
            yield
            self._start()
        elif fault == "pause":
            process.send_signal(signal.SIGSTOP)
            yield
            process.send_signal(signal.SIGCONT)
        elif fault == "unplug":
            ip(f"link set {self._name} nomaster")
            yield
            ip(f"link set {self._name} master lan")
        else:
            hosts = [CLIENTS_HOST] if fault == "cut from the clients" else set(HOSTS) - {self._host}
            for host in hosts:
                ip(f"-n {self._name} route add blackhole {host}")
            yield
            for host in hosts:
                ip(f"-n {self._name} route del blackhole {host}")


def run(root: Path, *, seconds: float, seed: int, plan: Sequence[Sequence[str]] = ()) -> dict[str, Any]:
    """Run the chaos test and return its summary. `plan` has pairs of a fault and its victim. Without a plan, all pairs
    are injected in random order for `seconds`."""
    arguments = json.dumps([str(root), seconds, seed, plan])
    command = [*IN_NAMESPACES, sys.executable, "-m", __name__, arguments]
    settings = os.environ | {"REPLIDICT_SECRET": secrets.token_hex(32)}
    subprocess.run(command, cwd=ROOT, env=settings, check=True, timeout=seconds + 400)
    return json.loads((root / "summary.json").read_text())


def _random_faults(rng: random.Random, account: Account, seconds: float) -> Iterator[tuple[str, str]]:
    pairs = list(product(FAULTS, VICTIMS))
    while True:
        for pair in rng.sample(pairs, len(pairs)):
            if account.elapsed > seconds:
                return
            yield pair


def _inside(root: Path, seconds: float, seed: int, plan: Sequence[Sequence[str]]) -> dict[str, Any]:
    make_bridge(CLIENTS_HOST)
    (journals := root / "journals").mkdir()
    nodes = {node.address: node for node in (Node(root, number) for number in range(len(HOSTS)))}

    def leader() -> str:
        found = set[str]()

        def agree() -> bool:
            found.clear()
            found.update(node.leader() for node in nodes.values())
            return len(found) == 1 and found <= nodes.keys()

        wait_until(agree, "all nodes agree on a leader")
        return found.pop()

    def ask_all(line: str) -> list[str]:
        for client in clients:
            client.send(line)
        return [client.receive() for client in clients]

    leader()
    # Each client is told of one node only, and has to learn the others.
    clients = [
        Program(sys.executable, "-m", connected_client.__name__, address, journals, kind)
        for address, kind in zip(ADDRESSES, COPIES, strict=True)
    ]
    assert {client.receive() for client in clients} == {"connected"}
    for client in clients:
        client.send("begin")
    rng = random.Random(seed)
    account = Account()
    moves = defaultdict[str, list[float]](list)
    for fault, victim in plan or _random_faults(rng, account, seconds):
        time.sleep(rng.uniform(0.2, 0.5))
        leading = leader()
        used = ask_all("where")
        address = leading if victim == "the leader" else rng.choice([each for each in used if each != leading] or used)
        with nodes[address].suffering(fault):
            began = time.monotonic()
            wait_until(lambda address=address: address not in ask_all("where"), "all clients have moved on")
            moves[f"{fault}: {victim}"].append(took := time.monotonic() - began)
            account.say(f"{fault}: {victim}, with {used.count(address)} clients. All wrote again after {took:.2f} s")
            time.sleep(0 if plan else max(rng.choice(LASTING) - took, 0))
    leader()
    ask_all("stop")
    for client in clients:
        client.process.communicate()
    with ReplicatedDict.connect(ADDRESSES, secret=os.environ["REPLIDICT_SECRET"], timeout=60) as d:
        d.barrier()
        content = dict(d.items())
        if d.locks() or len(d.members()) != len(HOSTS):
            account.violated(f"the clients have left traces: {d.locks()}, {d.members()}")
    figures = check(read(journals), content, len(clients), account)
    faults = {name: distribution(times) for name, times in sorted(moves.items())}
    return account.summary({"seconds": round(account.elapsed, 1), **figures, "faults": faults})


def check(noted: Journals, content: dict[str, Any], clients: int, account: Account) -> dict[str, Any]:
    """Check the journals of the clients against the final content of the dict. Returns the figures."""
    figures = shared.check(Journals(noted.of("add", "count"), noted.notes), content, {}, [], account, inf, inf)
    history = []
    for call in noted.of("get", "set"):
        if call.ok:
            what = call.what
            history.append(
                Operation(call.pid, call.call, call.ret, call.kind, what["key"], what.get("value"), call.value)
            )
        else:
            account.violated(f"process {call.pid}: {call.kind} {call.what}: {call.error}: {call.text}")
    verdict = linearizability.check(history)
    if not verdict.ok:
        account.violated(str(verdict))
    turns = sorted(noted.notes_of("held"), key=lambda note: note.what["since"])
    for one, following in pairwise(turns):
        if following.what["since"] < one.what["until"]:
            account.violated(f"the processes {one.pid} and {following.pid} have held one lock at the same time")
    copies = noted.notes_of("copy")
    if len(copies) != clients:
        account.violated(f"only {len(copies)} of {clients} clients have ended well")
    for copy in copies:
        if copy.what["content"] != content:
            account.violated(f"the copy of process {copy.pid} differs")
        changes = [note.what["change"] for note in noted.notes_of("change") if note.pid == copy.pid]
        watched = [value for *_, events in changes for _, _, value, _ in events]
        if watched != list(range(1, content.get("n", 0) + 1)):
            account.violated(f"the watch of process {copy.pid} did not deliver each count once and in order")
    return {
        **{name: figures[name] for name in ("added and kept", "counters", "a call")},
        "history": {"operations": len(history), "verdict": verdict.outcome},
        "turns at the lock": len(turns),
    }


if __name__ == "__main__":
    directory, *others = json.loads(sys.argv[1])
    Path(directory, "summary.json").write_text(json.dumps(_inside(Path(directory), *others)))
