"""Calls beside threads that compute: how long they take, what they cost those threads, and whether a busy leader slows
down the other members.

The yardstick is one blocking TCP round trip from the same program at the default switch interval, which is the least
that a client of any server pays.

Beside one computing thread, a round trip waits 5 ms for the GIL once or twice, depending on how the kernel schedules
the threads. In a run in which it waits only once, a write can take longer than a round trip.
"""

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import product

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, latency
from benchmarks.reports.results import Caveat, Row
from benchmarks.support.processes import Child

WARM_UP = 0.5
"""How long threads compute before calls are timed, in seconds."""

SERVER_TIME = 0.0001
"""How long the echo server takes to answer, in seconds. If it answered at once on the client's own core, the client
would often not block at all."""

LOOP_STEP = 0.0002
"""How long each step of the event loop computes, in seconds."""

DURATIONS = {(1, 5): 8.0, (1, None): 0.6, (4, 5): 8.0, (4, None): 1.5}
"""How long each kind of call is timed, in seconds, by computing threads and calls per second. The times scatter, so
every case has about 40 samples or more."""


@contextmanager
def echo_server() -> Iterator[int]:
    """Run a server on loopback that sends back what it receives. Yields its port."""

    def serve() -> None:
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            with connection:
                while data := connection.recv(100):
                    time.sleep(SERVER_TIME)
                    connection.sendall(data)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


@contextmanager
def computing(client: Child, threads: int) -> Iterator[None]:
    """Let threads compute in the client's process."""
    client.call("compute", threads=threads)
    try:
        time.sleep(WARM_UP)
        yield
    finally:
        client.call("calm")


def own_calls(settings: Settings, port: int, share: bool) -> Measured:
    """The busy program's own calls. Priorities keep the leader in place, or it would hand over."""
    is_thorough = settings.all_cases and not settings.quick
    places = ("leader", "follower") if is_thorough else ("leader",)
    rates = (5, None) if is_thorough else (None,)
    with settings.cluster(share=share, pinned=True) as cluster:
        for place, threads in product(places, settings.pick((1, 4), (1,))):
            client = cluster.at(place)
            with computing(client, threads):
                for rate in rates:
                    pace = {"per_second": rate, "seconds": settings.pick(DURATIONS[threads, rate], 0.2)}
                    trip = client.call("round_trips", port=port, **pace)["p50 ms"]
                    write, read = (client.call("paced", kind=kind, **pace) for kind in ("write", "read"))
                    case: dict[str, str | int] = {"at": place, "computing threads": threads}
                    case["calls a second"] = rate or "back to back"
                    figures = {"round trip ms": trip, "write ms": write["p50 ms"], "read ms": read["p50 ms"]}
                    figures |= {
                        "write / round trip": write["p50 ms"] / trip,
                        "read / round trip": read["p50 ms"] / trip,
                    }
                    yield Row("replidict, share=True" if share else "replidict", case, figures)


def beside_event_loop(settings: Settings, share: bool) -> Measured:
    """Calls beside an event loop that is never idle. They begin with the loop, so the longest one shows how soon the
    node notices that it starves."""
    with settings.cluster(share=share, pinned=True) as cluster:
        client = cluster.at("leader")
        pace = {"per_second": None, "seconds": settings.pick(3.0, 0.2)}
        client.call("run_event_loop", step=LOOP_STEP)
        try:
            write, read = (client.call("paced", kind=kind, **pace) for kind in ("write", "read"))
        finally:
            client.call("calm")
    figures = {"write ms": write["p50 ms"], "longest write ms": write["max ms"], "read ms": read["p50 ms"]}
    yield Row(
        "replidict, share=True" if share else "replidict", {"event loop's step": f"{LOOP_STEP * 1000:g} ms"}, figures
    )


def cost(settings: Settings) -> Measured:
    """How much of their throughput the computing threads lose to 100 writes a second, in alternating turns."""
    with settings.cluster(pinned=True) as cluster:
        client = cluster.at("leader")
        seconds = settings.pick(1.0, 0.2)
        for threads in settings.pick((1, 4), (1,)):
            quiet = 0.0
            writing = 0.0
            writes = 0.0
            with computing(client, threads):
                for _ in range(turns := settings.pick(3, 1)):
                    quiet += client.call("loops_per_second", seconds=seconds, undisturbed=True)
                    paced = client.submit("paced", kind="write", per_second=100, seconds=seconds)
                    writing += client.call("loops_per_second", seconds=seconds)
                    writes += paced.result()["per s"] / turns
            figures = {"writes per s": writes, "throughput lost %": (1 - writing / quiet) * 100}
            yield Row("replidict", {"computing threads": threads}, figures)


def other_members(settings: Settings) -> Measured:
    """Writes on an idle follower, before the leader's program gets busy and ten seconds afterwards."""
    for threads in settings.pick((1, 4), (1,)):
        with settings.cluster() as cluster:
            leader = cluster.leader()
            follower = cluster.at("follower")
            seconds = settings.pick(1.0, 0.2)
            before = latency(follower.call("writes", threads=1, seconds=seconds))["p50 ms"]
            with computing(leader.client, threads):
                follower.call("paced", kind="write", per_second=5, seconds=settings.pick(10.0 - WARM_UP, 0.2))
                after = latency(follower.call("writes", threads=1, seconds=seconds))["p50 ms"]
                moved = cluster.leader() is not leader
        figures = {"before ms": before, "after 10 s ms": after, "after / before": after / before}
        yield Row("replidict", {"threads computing on the leader": threads}, figures)
        if not moved:
            yield Caveat(f"beside {threads} computing threads, the leader did not hand over")


def measure(settings: Settings) -> Measured:
    with echo_server() as port:
        for share in settings.pick((False, True), (False,)):
            yield from own_calls(settings, port, share)
    yield from cost(settings)
    if settings.all_cases:
        for share in settings.pick((False, True), (False,)):
            yield from beside_event_loop(settings, share)
        yield from other_members(settings)


BENCHMARK = Benchmark("busy", "Beside threads that compute: median times", measure)
