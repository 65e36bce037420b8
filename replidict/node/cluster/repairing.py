"""Runs the steps of `node.repair.steps` over the network, while a damaged node is being opened."""

import time
import uuid
from collections.abc import Callable
from contextlib import closing
from functools import partial
from math import inf
from typing import override

from replidict.addresses import named_among
from replidict.client.rpc import Client
from replidict.errors import ReplidictError, StorageError
from replidict.messages.client_messages import RepairQuestion, RepairRequest, RepairVerdict
from replidict.messages.copy_messages import NodeSettings
from replidict.messages.peer_messages import Lineage
from replidict.messages.transport import Node
from replidict.node.cluster.discovery import REASON_MAX
from replidict.node.cluster.joining import CALL_SECONDS
from replidict.node.relays.discover_source import Listed, Source, resolve
from replidict.node.repair.steps import Repair, RepairRefusedError
from replidict.runtime.cancellation import give_up_if_cancelled
from replidict.runtime.poller import make_poller
from replidict.runtime.threads import OWN_THREADS, Call, CallInThread, clock
from replidict.security.modes import Security
from replidict.storage.damage import unrepaired
from replidict.storage.directory import Directory, InitialState
from replidict.text import printable
from replidict.transport.handshake import NodeIdentity
from replidict.transport.tcp_transport import TcpTransport
from replidict.transport.timeouts import Timeouts
from replidict.transport.token_gate import ProgramListener

POLL = 0.01  # how often a wait checks whether it is over, in seconds
RETRY_PAUSE = 0.1  # how long to wait between two questions, in seconds
LOOKUP_PAUSE = 1.0  # how long to wait between two lookups of `discover=`, which may call a cloud's API, in seconds


class Repairer:
    """Repairs a locked directory. When a method returns, the directory can be opened like that of any new member."""

    def __init__(
        self, directory: Directory, settings: NodeSettings, security: Security | None, source: Source | None
    ) -> None:
        """`source` returns the addresses of `discover=`, if that was given."""
        self._directory = directory
        self._settings = settings
        self._security = security
        self._source = source
        self._given_addresses = {*settings.founders, settings.join or settings.address} - {settings.address}

    def resume(self) -> None:
        """Finish a repair that was interrupted, if there is one. Raises `StorageError`."""
        self._directory.check_notes()
        if (repair := Repair.resume(self._directory.path)) is not None:
            try:
                self._run(repair, self._check_settings())
            except RepairRefusedError as refusal:
                raise _unfinished(repair, refusal) from None

    def repair(self, finding: str) -> None:
        """Repair the damage that `finding` describes. Raises `StorageError`."""
        repair = None
        try:
            security = self._check_settings()
            repair = Repair.begin(self._directory.path, finding, uuid.uuid4().hex, time.time())
            self._run(repair, security)
        except RepairRefusedError as refusal:
            if repair is None or repair.record.stage == "asking":  # no file has been changed yet
                raise unrepaired(self._directory.path, finding, str(refusal)) from None
            raise _unfinished(repair, refusal) from None

    def _check_settings(self) -> Security:
        """Return the node's security settings. Raises `RepairRefusedError` if its settings rule out a repair."""
        if not self._settings.options.repair:
            raise RepairRefusedError("it was opened with Options(repair=False). Leave that out to allow a repair")
        if self._security is None:
            raise RepairRefusedError("it was opened without address=. If it has other members, give its address")
        return self._security

    def _run(self, repair: Repair, security: Security) -> None:
        """Ask the leader, and do what its verdict allows, until the repair is complete. Meanwhile, answer the leader's
        calls to this node's address. Raises `RepairRefusedError` after the timeout. The node catches up later, with no
        time limit."""
        settings = self._settings
        old_node = repair.record.old
        address = named_among([old_node.address], settings.address)
        if address != old_node.address and settings.discover is None:
            raise RepairRefusedError(
                f"it belongs to the node {old_node.address}, not to {address}. Use its own address"
            )
        voter_count = 0 if settings.discover is None else settings.voter_count
        deadline = clock() + settings.timeout

        def create_database(initial_state: InitialState) -> None:
            self._directory.create_database(address, lambda: initial_state)

        with closing(_CallbackListener(repair.record.new_id, address, settings, security)) as listener:
            wait = partial(listener.serve, deadline)
            search = _LeaderSearch({*old_node.peers, *self._given_addresses}, self._source, security, wait)
            while clock() < deadline:
                verdict = search.ask(repair.question(address, voter_count))
                if verdict is not None and repair.on_verdict(verdict, create_database):
                    return
                listener.serve(clock() + RETRY_PAUSE)
        raise RepairRefusedError(
            f"no leader has agreed to the repair within {settings.timeout:g} s ({search.reasons()}). A repair needs "
            "the other voters to be a healthy majority: start this node again once they are, or see `replidict recover "
            "--help` if they can't be"
        )


def _unfinished(repair: Repair, refusal: RepairRefusedError) -> StorageError:
    return StorageError(
        f"{repair.directory}: this damaged node has begun to repair itself, and can't go on, because {refusal}. The "
        f"next start continues the repair. The damaged files are kept in {repair.directory / repair.record.folder}. If "
        "the cluster was recovered or restored meanwhile, have this node join it with a new directory"
    )


class _LeaderSearch:
    """Finds the leader, and asks it. Members are asked in parallel, so that a dead one doesn't use up the timeout."""

    def __init__(
        self, addresses: set[str], source: Source | None, security: Security, wait: Callable[[Callable[[], bool]], None]
    ) -> None:
        """`wait` returns when the given condition is true, or the repair has timed out."""
        self._addresses = addresses
        self._source = source
        self._security = security
        self._wait = wait
        self._lookup: Call[Listed] | None = None
        self._next_lookup_at = -inf
        self._calls: dict[str, Call[RepairVerdict]] = {}
        self._leader: str | None = None
        self._reasons: dict[str, str] = {}

    def ask(self, question: RepairQuestion) -> RepairVerdict | None:
        """Return a leader's verdict on this question or an earlier one, or None if no leader has answered yet."""
        addresses = [self._leader] if self._leader else self._candidates(question.address)
        for address in addresses:
            if address not in self._calls:
                self._reasons.setdefault(address, "it has not answered")
                self._calls[address] = CallInThread(partial(self._ask_one, address, question), f"{OWN_THREADS}repair")
        look_again_at = inf if self._leader else clock() + RETRY_PAUSE  # `discover=` may have found more by then
        self._wait(lambda: clock() >= look_again_at or any(call.done() for call in self._calls.values()))
        return self._collect_verdicts()

    def _collect_verdicts(self) -> RepairVerdict | None:
        """Learn from the calls that have ended where the leader is. Returns its verdict, if it is among them."""
        leaders_verdict = None
        self._leader = None
        answered = [address for address, call in self._calls.items() if call.done()]
        for address in answered:
            verdict = self._calls.pop(address).result()
            if verdict.why:
                self._reasons[address] = printable(verdict.why, REASON_MAX)
            if verdict.leader is not None:
                self._addresses.add(verdict.leader)
            if verdict.outcome != "elsewhere":  # only a leader that can help gives another outcome
                leaders_verdict = verdict
                self._leader = address
        return leaders_verdict

    def _candidates(self, own_address: str) -> list[str]:
        """Return the addresses at which the leader may be. This also collects the result of the last lookup of
        `discover=`, and begins the next lookup if that is due."""
        if self._lookup is not None and self._lookup.done():
            addresses, problem = self._lookup.result()
            self._addresses.update(addresses)
            if problem:
                self._reasons["discover="] = problem
            self._lookup = None
            self._next_lookup_at = clock() + LOOKUP_PAUSE
        if self._source is not None and self._lookup is None and clock() >= self._next_lookup_at:
            look_up = partial(resolve, self._source, own_address)
            self._lookup = CallInThread(look_up, f"{OWN_THREADS}discover", calls_program=True)
        return sorted(self._addresses - {own_address})

    def _ask_one(self, address: str, question: RepairQuestion) -> RepairVerdict:
        any_name = self._source is not None  # `discover=` may find a node under another address than its own
        try:
            with Client(address, security=self._security, timeout=CALL_SECONDS, any_name=any_name) as client:
                return client.request(RepairRequest, question).verdict
        except (ReplidictError, ValueError) as error:
            return RepairVerdict("elsewhere", str(error).removeprefix(f"no connection to {address}: "))

    def reasons(self) -> str:
        """Return the leader's last answer or, if no leader was found, the last answer from each address."""
        addresses = [self._leader] if self._leader else sorted(self._reasons)
        return "; ".join(f"{address}: {self._reasons[address]}" for address in addresses) or "nobody was asked"


class _CallbackListener(ProgramListener):
    """Listens at the node's address during a repair, so that the leader can call back and check the node's new id.

    It completes handshakes and refuses everything else. It also stands in for the engine that a transport needs.
    """

    def __init__(self, node_id: str, address: str, settings: NodeSettings, security: Security) -> None:
        self._poller = make_poller()
        try:
            self._transport = TcpTransport(
                self,  # type: ignore[arg-type]  # it lacks the methods that concern only members
                Node(address),
                (),
                poller=self._poller,
                identity=NodeIdentity("", node_id, address),  # without a cluster, it refuses all members
                listen=settings.listen,
                security=security,
                clock=clock,
                max_frame_bytes=settings.options.max_frame_bytes,
                timeouts=Timeouts.of(settings.options),
                programs=self,
            )
        except ReplidictError as error:
            raise RepairRefusedError(f"the leader could not call it back: {error}") from error

    @override
    def fresh_as_of(self) -> float:
        return -inf  # otherwise callers would be told that their tokens were revoked

    def last_index(self) -> int:
        return 0

    def lineage(self) -> Lineage:
        return Lineage()

    def name_of(self, node_id: str, address: str) -> None:
        """No caller is a member."""

    def members_are(self) -> None:
        """There are no members to tell a caller about."""

    def serve(self, deadline: float, is_over: Callable[[], bool] = lambda: False) -> None:
        """Answer calls until the deadline, or until `is_over` returns True."""
        while clock() < deadline and not is_over():
            give_up_if_cancelled()
            self._poller.poll(POLL)
            self._transport.tick(clock())

    def close(self) -> None:
        self._transport.destroy()
