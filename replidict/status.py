"""What a node reports about itself, its members, programs, locks and tokens, and the sizes of prefixes."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Literal

import msgspec

from replidict.fsm.autopilot_state import MemberChange

LEAST_LAG = 1e-6
"""The smallest `Status.archive_lag` while a change may be missing from the archive."""


@dataclass(frozen=True)
class Status:
    """The state of one node, and of the cluster as this node sees it. Returned by `ReplicatedDict.status`.

    Other nodes may be ahead of this one or behind it, so they may report different values.

    Example:
        >>> d["a"] = 1
        >>> status = d.status()
        >>> status.role, status.revision, status.keys
        ('leader', 1, 1)
    """

    address: str | None
    """The address of this node as "host:port". None for a single node without a network."""

    node_id: str
    """The random id of this node, created with its directory."""

    cluster_id: str
    """The id of the cluster, the same on all members."""

    role: Literal["leader", "follower", "candidate", "learner", "removed", "stopped"]
    """The role of this node. A learner gets every write but has no vote. A removed node is no longer a member and has
    stopped."""

    is_leader: bool
    """Whether this node believes that it is the leader. Unlike a linearizable read, this is not confirmed by a
    majority."""

    leader: str | None
    """The address of the leader, as far as this node knows."""

    term: int
    """The current term (Raft 5.1)."""

    commit_index: int
    """The index of the last log entry known to be committed."""

    applied_index: int
    """The index of the last log entry that this node has applied."""

    revision: int
    """The revision of the most recent change in this node's copy."""

    keys: int
    """The number of keys in this node's copy."""

    peers: tuple[str, ...]
    """The addresses of the other members."""

    connected: tuple[str, ...]
    """The addresses of the other members to which this node is connected."""

    log_entries: int
    """The number of log entries on disk."""

    log_bytes: int
    """The size of the log entries on disk, in bytes."""

    feature_level: int = 1
    """The feature level of the cluster. It limits the available operations to those that every member's release
    supports. It is 8 with release 2.0.0, 9 with 3.0.0, and 10 from 3.1.0 on."""

    watchers: int = 0
    """The number of open watches in this process. If this process runs the node, the watches of attached processes are
    counted, too."""

    leases: int = 0
    """The number of open leases in the cluster."""

    locks: int = 0
    """The number of locks and semaphore permits that are held in the cluster."""

    waiting: int = 0
    """The number of requests in the cluster that are waiting for a lock or semaphore permit."""

    expired: int = 0
    """How many keys and leases have expired in this node's copy since the node was opened."""

    digest: str = ""
    """The digest of the whole state after the log entry `digest_index` was applied, in hexadecimal. All members must
    have the same digest for the same entry. A member whose digest differs from that of a majority stops. While there is
    a leader, the digest is updated within a second or two of a change."""

    digest_index: int = 0
    """The index of the log entry to which `digest` refers."""

    differing: int = 0
    """The number of members whose digest is known to differ from this node's for the same log entry. The leader counts
    all such members, and a follower counts only the leader. If no majority agrees on a digest, all members keep
    running."""

    sharing: Literal["host", "attached", "connected"] | None = None
    """None if the node is not shared. Otherwise `"host"` in one of the processes that share it, and `"attached"` in the
    others. With `share=True`, none of these processes runs the node itself, but one of them still reports `"host"`, so
    that it can take on tasks that must run only once per machine. In a dict from `ReplicatedDict.connect`, it is
    `"connected"`, and `address`, `role` and `is_leader` describe the node that the dict currently uses."""

    attached: tuple[int, ...] = ()
    """The ids of the other processes that are attached to this node."""

    scrub_passes: int = 0
    """How many times this node has checked its whole database in the background since it was opened: see
    `Options.scrub_bytes_per_second`."""

    scrub_bytes: int = 0
    """How many bytes the background checks have read since the node was opened."""

    scrub_age: float | None = None
    """Seconds since the last complete background check, or None if there was none."""

    room_bytes: int | None = None
    """The largest amount of new data that this node can accept right now, in bytes. This is about half of the free disk
    space, because each value is written twice. At 0 or below, new values are rejected with `DiskFull`: the space that
    is left is reserved for restarts, reads and deletions."""

    entries_deleted: int = 0
    """How many log entries conflicted with the leader's log and were deleted (Raft 5.3), since this node was opened. It
    stays 0 as long as the leader does not change."""

    entries_resent: int = 0
    """How many log entries this node, as the leader, has sent to the same member more than once since it was opened. It
    stays 0 as long as no connection is lost."""

    certificate_ends: float | None = None
    """When the node's certificate expires, or that of an authority in its chain if that is sooner. It is in seconds
    since the epoch, or None without TLS."""

    gil_wait: float = 0.0
    """How long the dict's thread in this process has recently waited each time it needed the GIL, in seconds. It is
    about 0 unless other threads of the program are computing."""

    disk_wait: float = 0.0
    """How long this node's recent writes to its disk took, including the sync, in seconds. This is the median of the
    last seven commits, and includes one wait for the GIL."""

    leader_priority: int = 1
    """The `leader_priority` with which this node was opened."""

    unreachable_leader: str | None = None
    """The address of the leader that other members follow, if this node has no connection to it. Until that link is
    back, this node can't write, although the cluster can."""

    read_only: str | None = None
    """None normally. If the node's files were deleted, renamed or replaced while it ran, this text says so. The node
    has then left its cluster. Writes and watches raise an error, but plain reads and `backup` still work."""

    stuck_on: Literal["disk", "code", "process"] | None = None
    """None normally. If the node has made no progress for five seconds, or for four election timeouts if that is
    longer, this is what it waits for: its `"disk"`, or other `"code"` that blocks its thread, such as a finalizer. In
    an attached process it is `"process"`: the process that runs the node is silent, because it is paused or stuck. A
    stuck node reports no leader."""

    stuck_seconds: float = 0.0
    """For how many seconds the node has been stuck, or 0."""

    voter_count: int | None = None
    """How many voters the cluster wants, or None if it does not use `discover`."""

    standbys: tuple[str, ...] = ()
    """The addresses of the members that get a vote when the cluster needs another voter. This node may be one of
    them."""

    member_changes: tuple[MemberChange, ...] = ()
    """The last 20 changes to the members that the leader made by itself, oldest first, each with its reason."""

    waiting_for: str | None = None
    """What this node is waiting for, or None if its cluster takes writes, or it has stopped or is read-only. A member
    without a leader names the other members, and what it last heard of each. A node that is receiving the dict says how
    much has arrived. Until a node with `discover` has created or joined a cluster, it is a follower without peers, and
    its `cluster_id` is empty."""

    level_waits_for: str | None = None
    """None if the cluster has the feature level of this release. During an upgrade, this text says which member or
    program holds the level back, and what to do about it."""

    failure_tolerance: int = 0
    """How many more voters can be lost right now without stopping writes: 1 with three healthy voters, and 2 with five.
    Check it before you stop a voter. A voter doesn't count while it is unreachable, catching up or out of disk space,
    and a standby counts only once it votes. It is 0 while this node has no leader. While links between voters are
    down, it may be too low, but is never too high."""

    other_cluster: tuple[str, ...] = ()
    """Normally empty. The addresses at which this node has recently met a second cluster: one that `discover` has
    found, one that emptied founders have created before 2.0, or the one from which this node was recovered by
    mistake. The two share no writes, and an operator has to choose one. A node that is not a member yet lists the
    addresses of both."""

    zone: str | None = None
    """The `zone` with which this node was opened."""

    voter_zones: tuple[str, ...] = ()
    """The zones of the voters, sorted, with a zone repeated for each voter in it. A voter is left out if its
    `Member.zone` is None."""

    dict_bytes: int = 0
    """The size of the dict in bytes, which approximates the memory that a copy of it takes. It counts the encoded keys
    and values, and a fixed overhead for each key, ttl and job. All members have the same size at the same log entry."""

    max_dict_bytes: int | None = None
    """The limit on `dict_bytes`, beyond which writes raise `DictFull`: see `Options.max_dict_bytes`. None until a new
    cluster has elected a leader, and while the feature level is below 5."""

    archive_lag: float | None = None
    """For how many seconds this node has had a change that is not known to be in the archive, or None without
    `archive`. It is 0 if the archive is up to date, and normally stays below `Options.archive_interval` plus the time
    of one upload. If it keeps growing, the log says why."""

    old_secret: bool = False
    """In a connected program: whether its `secret` is not the first one of its node, or is now refused.
    Restart such a program with the cluster's current secret."""

    queued_writes: int = 0
    """How many writes of this process wait to be sent. A node adds those that its attached and connected programs have
    last reported. If it stays high although there is a leader, the cluster is overloaded."""

    repaired_at: float | None = None
    """When this node last repaired itself because its files were damaged, in seconds since the epoch, or None if it
    never has. See `Options.repair`."""


@dataclass(frozen=True)
class TokenInfo:
    """An access token, without the token itself. Returned by `ReplicatedDict.tokens`.

    Example:
        >>> token = d.create_token("billing", read=["flags/"], write=["billing/"])
        >>> d.tokens()
        (TokenInfo(name='billing', read=('flags/',), write=('billing/',), ttl=None),)
    """

    name: str
    """The name of the token, which errors and the log use."""

    read: tuple[str, ...]
    """The prefixes that were given as `read`."""

    write: tuple[str, ...]
    """The prefixes that were given as `write`. The token may also read them."""

    ttl: float | None
    """Seconds until the token expires, or None if it never does."""


@dataclass(frozen=True)
class Quota:
    """A limit on the size of the keys with a prefix. Returned by `ReplicatedDict.quotas`.

    Example:
        >>> d.set_quota("cache/", 1_000_000, evict=True)
        >>> d.quotas()
        (Quota(prefix='cache/', max_bytes=1000000, evict=True, used_bytes=0, evicted=0),)
    """

    prefix: str
    """What the keys begin with."""

    max_bytes: int
    """The limit on `used_bytes`."""

    evict: bool
    """Whether old keys make room for a write that doesn't fit. Otherwise that write raises `DictFull`."""

    used_bytes: int
    """The size of the keys, counted as in `Status.dict_bytes`. It excludes keys under a quota with a longer prefix."""

    evicted: int
    """How many keys the quota has evicted since it was first set."""


@dataclass(frozen=True)
class LockInfo:
    """A held lock or semaphore permit. Returned by `ReplicatedDict.locks`.

    Example:
        >>> with d.lock("report", info="nightly"):
        ...     d.leader("report").info
        'nightly'
    """

    name: str
    """The name of the lock or semaphore."""

    holder: str
    """The node and process that hold the lock, as text."""

    info: str
    """The text that the holder gave as `info`."""

    token: int
    """The fencing token. It is larger than every token that the cluster has issued before."""

    since: float
    """When the lock was acquired, in seconds since the epoch, by this machine's clock."""

    waiters: int
    """The number of requests waiting for this lock."""


@dataclass(frozen=True)
class Member:
    """A member of the cluster, as the leader sees it. Returned by `ReplicatedDict.members`.

    Example:
        >>> [(member.address, member.voter) for member in d.members()]
        [('local', True)]
    """

    address: str
    """The member's address as "host:port". For a single node without a network, it is `"local"`. If another member
    has taken over the address, and this one has not been seen since, the host is `unknown-ID.invalid`."""

    voter: bool
    """Whether the member has a vote. Otherwise it is a learner."""

    is_leader: bool
    """Whether the member is the leader."""

    match_index: int | None
    """The index of the last log entry known to be on the member's disk, or None if no leader answered."""

    last_contact: float | None
    """Seconds since the leader last heard from the member, or None if no leader answered. If a new leader has not
    heard from the member yet, this counts from the election. So check `disconnected` to tell whether a member is up."""

    release: str | None = None
    """The replidict release that the member ran when it last connected to this node, or None if that is unknown."""

    digest: str | None = None
    """The most recent digest that the member has reported to the leader, in hexadecimal, or None."""

    digest_index: int | None = None
    """The index of the log entry to which `digest` refers. Members with the same index must have the same digest."""

    disconnected: tuple[str, ...] = ()
    """The addresses of the members to which this member has no connection. A link is listed at both of its ends. It is
    not listed if neither end can report it to this node, directly or through the leader."""

    standby: bool = False
    """Whether the member is a learner that gets a vote when the cluster needs another voter. Only a cluster that uses
    `discover` has standbys."""

    last_change: MemberChange | None = None
    """The last of `Status.member_changes` that concerns this member's address, or None."""

    zone: str | None = None
    """The `zone` that the member had when it last connected to this node. None if it has none, or if it has not
    connected since this node was opened."""

    round_trip: float | None = None
    """How long the member has recently taken to answer the leader, in seconds. That includes any wait for its disk.
    None for the leader itself, for a member that it has no connection to, and if no leader has reported it."""


# Not a dataclass: there may be a million instances, and the garbage collector would pause the process to scan them.
class Usage(msgspec.Struct, frozen=True, gc=False):
    """The keys with one prefix, and their size. Returned by `ReplicatedDict.usage`.

    Example:
        >>> d["users/ada"] = "admin"
        >>> d.usage()
        (Usage(prefix='users/', keys=1, used_bytes=275),)
    """

    prefix: str
    """What the keys begin with. On a sub-dict, it is relative to that."""

    keys: int
    """The number of keys."""

    used_bytes: int
    """What the keys add to `Status.dict_bytes`, with their values, ttls and jobs."""


@dataclass(frozen=True)
class ProgramInfo:
    """A connected or attached program, as `replidict clients` and the status page show it."""

    name: str
    """The host, process id and name that the program reports."""
    node: str
    release: str
    token: str | None
    old_secret: bool
    reads: int
    writes: int


def busiest_first(programs: Iterable[ProgramInfo]) -> list[ProgramInfo]:
    """Sort programs by their writes, and then by their reads."""
    return sorted(programs, key=lambda each: (-each.writes, -each.reads, each.name))


def without_digest[Shown: (Status, Member)](shown: Shown) -> Shown:
    """Return a status or a member without its digest, for the holder of an access token. From the digests before and
    after a write, the holder could work out a short value that it may not read."""
    return replace(shown, digest="")
