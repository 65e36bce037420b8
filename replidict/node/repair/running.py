"""What a running node does for repairs: it keeps the file `member` current, and reports on its own last repair."""

from math import inf

from replidict.errors import StorageError
from replidict.node.repair.files import (
    MEMBER,
    REPAIR,
    MemberFacts,
    RepairRecord,
    read_record,
    write_record,
)
from replidict.raft.catching_up import describe_received
from replidict.raft.engine import Engine
from replidict.runtime.files import exists
from replidict.runtime.logging_thread import Logger
from replidict.storage.atomic_files import remove
from replidict.storage.lost_files import FilesLostError

logger = Logger(__name__)

CHECK_INTERVAL = 60.0
"""How often the file `member` is checked although nothing has changed, in seconds."""

PROGRESS_INTERVAL = 2.0
"""How often a repaired node logs how much of the dict it has received, in seconds."""


class MemberFile:
    """Writes the file `member` whenever the members change. Only the node's thread may use it."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._path = engine.state.directory / MEMBER
        self._last_inputs: object = None
        self._check_at = -inf

    def update(self, origin: str) -> None:
        """Bring the file up to date. A failure is only logged, because a node must be able to run on a full disk."""
        engine = self._engine
        store = engine.store
        moved_addresses = store.member.pins.addresses
        inputs = engine.machine.level, store.member.members.index, moved_addresses  # what the file depends on
        if inputs == self._last_inputs and engine.clock() < self._check_at:
            return
        self._last_inputs = inputs
        self._check_at = engine.clock() + CHECK_INTERVAL
        identity = store.member.identity
        state = engine.state
        peers = sorted(map(state.address_of, state.committed_members.all - {state.address}))
        record = MemberFacts(identity.cluster_id, origin, identity.node_id, identity.address, peers)
        try:
            store.file.check_files()
            stored_record = read_record(self._path, MemberFacts)
            # A repair needs this node's own id and a peer to ask, so remove a file that can't provide both.
            if stored_record is not None and (stored_record.node_id != identity.node_id or not peers):
                remove(self._path)
            if peers and stored_record != record:
                write_record(self._path, record)
        except FilesLostError:
            pass  # the directory may be another node's now, and this node is about to notice
        except StorageError as error:
            state.warn(MEMBER, f"{error}. This node goes on, but may be unable to repair itself if it is damaged")


class LastRepair:
    """The repair that has created a node, if one has."""

    def __init__(self, engine: Engine) -> None:
        """Raises `StorageError` if the record can't be read."""
        self._engine = engine
        path = engine.state.directory / REPAIR
        record = read_record(path, RepairRecord)
        if record is not None and record.new_id != engine.store.member.identity.node_id:
            record = None
        self.at = None if record is None else record.at
        """See `Status.repaired_at`."""
        self.old_id = "" if record is None else record.old.node_id
        """The id of the node that this one has replaced."""
        is_member = engine.store.member.promises is None
        self.is_loading = exists(path) and (not is_member or engine.state.commit_index < engine.store.member.joined_at)
        """Whether the node has yet to receive the dict. This doesn't depend on the record being intact."""
        self._log_at = -inf

    def follow(self, is_loaded: bool) -> None:
        """Log the progress. Call this regularly for as long as `is_loading`."""
        engine = self._engine
        if is_loaded:
            self.is_loading = False
            logger.warning("%s: is repaired, and has the dict again", engine.address)
        elif engine.clock() >= self._log_at:
            self._log_at = engine.clock() + PROGRESS_INTERVAL
            logger.info("%s: is being repaired, and %s", engine.address, describe_received(engine))
