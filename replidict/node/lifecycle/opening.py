"""The steps of opening a node: checks its settings, takes over its directory, and creates or opens its store.

A *provisional* node is one that the `replidict` command has started. It gives way when a program opens the directory.
"""

import os
import shlex
import socket
import sqlite3
import sys
import time
import uuid
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Literal

from replidict.addresses import named_among
from replidict.calls.arguments import network_of
from replidict.client.rpc import Client
from replidict.errors import InUseError, ReplidictError, StorageError, WrongRelease, about_arguments, removed
from replidict.messages import copy_messages as msg
from replidict.messages.copy_messages import NodeSettings
from replidict.messages.discovery_messages import Promises
from replidict.messages.member_names import without_id
from replidict.node.archive_links import archive_folder
from replidict.node.cluster.founding_guard import FoundingGuard
from replidict.node.cluster.joining import Joiner
from replidict.options import NO_NETWORK
from replidict.raft.duplicates import COPY_ADVICE
from replidict.raft.install_snapshot import tidy
from replidict.runtime.files import exists
from replidict.runtime.fork_hooks import in_forked_child
from replidict.runtime.logging_thread import Logger
from replidict.runtime.nonblocking import NO_SIGPIPE
from replidict.runtime.operating_system import inode_of, sqlite_uri
from replidict.runtime.progress import logged
from replidict.runtime.symlinks import FollowedPath
from replidict.runtime.threads import clock
from replidict.security.modes import Security
from replidict.security.tls import TLS
from replidict.signals import ignoring
from replidict.storage.archive.parts import restore_advice
from replidict.storage.archive.places import ArchivePlace, FollowedFolder
from replidict.storage.archive.urls import place_at
from replidict.storage.database import connect
from replidict.storage.directory import Directory, InitialState, absolute, founded_by, refused_copy, without_cluster
from replidict.storage.directory_lock import LoadWatch
from replidict.storage.high_water_mark import read_mark
from replidict.storage.lost_files import OpenFiles
from replidict.storage.store import Store
from replidict.storage.write_ahead_log import wal_of
from replidict.transport import loopback, unix
from replidict.transport.framing import frame
from replidict.transport.sockets import check_can_listen
from replidict.transport.timeouts import Timeouts

logger = Logger(__name__)


def check_network(settings: NodeSettings) -> tuple[Security | None, Joiner | None]:
    """Check the network settings, and return the node's `Security` (None without a network) and its `Joiner` (None
    unless it joins a cluster). Raises `ValueError` or `SecurityError` if the settings are wrong."""
    address = None if settings.address == NO_NETWORK else settings.address
    tls = None if settings.tls is None else TLS(**settings.tls)
    secret = None if settings.secret is None else [settings.secret, *settings.other_secrets]
    security = network_of(address, settings.listen, tls, secret, settings.insecure, settings.options.require_encryption)
    if settings.join is None or security is None:
        return security, None
    return security, Joiner(settings.address, settings.join, settings.voter, security, settings.timeout)


PAUSE = 0.02
"""How long `replidict serve` waits before it tries the lock again, in seconds."""

GIVE_WAY_WITHIN = 10.0
"""How long `replidict serve` waits for a node process that is starting or stopping, in seconds."""

PROVISIONAL_WITHIN = 60.0
"""How long a program waits for a node that the `replidict` command has started, in seconds. That node can't hand over
the directory until it has loaded the dict."""


def take_over_directory(path: str | os.PathLike[str], seconds: float = GIVE_WAY_WITHIN) -> Directory:
    """Lock a directory within this many seconds. If a node process holds the lock, ask it to hand the lock over. It
    does so even if programs are using the dict. The time that it spends loading doesn't count.

    Raises `StorageError` if the directory can't be locked.
    """
    deadline = clock() + seconds
    load = LoadWatch(absolute(path))
    while True:
        try:
            return Directory(path)
        except InUseError:
            reply, descriptors = ask_holder(path, msg.GiveWay())
            if descriptors:
                directory = Directory(path, descriptors)
                directory.lock.set_provisional(False)
                return directory
            if load.has_advanced():
                deadline = clock() + seconds
            if reply or clock() >= deadline:  # a reply without the lock's descriptors is a refusal
                raise
            time.sleep(PAUSE)  # the node process may be starting or stopping


def ask_holder(path: str | os.PathLike[str], message: msg.Leave | msg.GiveWay) -> tuple[bytes, list[int]]:
    """Send a message to the process that runs the node. Returns its answer and any file descriptors sent with it. Both
    are empty if there is no such process."""
    with ignoring(OSError), unix.call(absolute(path)) as sock:
        return exchange(sock, message)
    return b"", []


def exchange(sock: socket.socket, message: msg.Leave | msg.GiveWay) -> tuple[bytes, list[int]]:
    """Send a request to the process that has the directory's lock. Returns its reply, and the lock's descriptors if it
    hands them over. Raises `OSError` if that fails."""
    sock.settimeout(GIVE_WAY_WITHIN)
    sock.sendall(frame(msg.encode(message)), NO_SIGPIPE)
    if sys.platform == "win32" or loopback.IS_USED:  # the lock can't be sent, so the other process releases it
        return sock.recv(4096), []
    reply, descriptors, *_ = socket.recv_fds(sock, bufsize=4096, maxfds=2)
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    return reply, descriptors


# -- the store ---------------------------------------------------------------------------------------------------------


def archive_place(location: str, folder: FollowedPath | None) -> ArchivePlace:
    """Return where a node uploads to. `folder` is the archive's path, or None if `location` is a URL."""
    return place_at(location, for_uploads=True) if folder is None else FollowedFolder(folder)


def founding_guard(directory: Directory, settings: NodeSettings, folder: FollowedPath | None) -> FoundingGuard | None:
    """Return what keeps a node with `archive=` from creating an empty cluster while its archive has data."""
    if settings.archive is None:
        return None
    advice = restore_advice(settings.archive, directory.path, settings.address)
    return FoundingGuard(archive_place(settings.archive, folder), advice)


def claim_file(directory: Directory, cleanup: ExitStack) -> None:
    """Record that this process uses the database. Raises `StorageError` if the parent had it open at the fork: SQLite
    would then rely on locks that only the parent holds."""
    if inode_of(directory.file) in _inherited_inodes:
        raise StorageError(
            f"{directory.path}: this process was forked while its parent had the node open, and SQLite does not "
            "allow it to open the same database: use share=True in both, or start this process in another way"
        )
    open_databases.add(directory.file)
    cleanup.callback(open_databases.discard, directory.file)


def create_if_empty(directory: Directory, settings: NodeSettings, join: Joiner | None, cleanup: ExitStack) -> bool:
    """Create the database, unless the directory has one. Returns whether the node has joined a cluster to do so."""
    address = settings.address
    if join is not None:
        return directory.create_database(address, partial(_join_cluster, directory, address, settings.listen, join))
    if settings.finds_others and exists(directory.joining):  # it has `peers=` or `discover=`, and had begun to join
        directory.create_database(address, partial(_resume_joining, directory, settings))
        return False
    has_created = directory.create_database(address, partial(_bootstrap, directory, settings))
    if has_created:  # nobody knows of this node yet, so it leaves no files if it can't be opened
        cleanup.callback(directory.file.unlink)
        cleanup.callback(wal_of(directory.file).unlink, missing_ok=True)
        cleanup.callback(directory.mark.unlink, missing_ok=True)
    return False


def _join_cluster(directory: Directory, address: str, listen: str | None, join: Joiner) -> InitialState:
    check_can_listen(address, listen)  # fail before joining if this node can't listen on its address
    return join.join_cluster(directory.new_identity())


def _resume_joining(directory: Directory, settings: NodeSettings) -> InitialState:
    """Continue an interrupted `join=` with `peers=` or `discover=`. The node may have been admitted, so it must not
    create a cluster."""
    check_can_listen(settings.address, settings.listen)  # fail before the directory belongs to this address
    return without_cluster(directory.new_identity(), Promises(joining="unknown"))


def _bootstrap(directory: Directory, settings: NodeSettings) -> InitialState:
    """Return the initial state of a node that has an empty directory and no `join=`."""
    if settings.finds_others:  # with `peers=` or `discover=`, it joins or creates a cluster later
        return without_cluster(uuid.uuid4().hex, Promises())
    if exists(directory.joining):
        error = ValueError(
            f"{directory.path} belongs to a node that was about to join a cluster, and may already have been admitted: "
            "give join= again. To create a new cluster instead, use an empty directory"
        )
        raise about_arguments(error, "join")
    folder = archive_folder(settings.archive, directory, shared=False)
    if (guard := founding_guard(directory, settings, folder)) is not None:
        guard.check(directory.path, settings.timeout)
    return founded_by([settings.address])


def member_addresses(store: Store) -> set[str]:
    """Return the addresses in the names of the stored voters and learners."""
    members = store.member.members
    return {without_id(name) for name in (*members.voters, *members.learners)}


def check_owner(store: Store, path: Path, settings: NodeSettings, security: Security | None) -> None:
    """Check that the database belongs to this node, and that the node is still a member. A node with `discover=` may
    have a new address, and is then moved there."""
    record = store.member
    stored_address = record.identity.address
    has_moved = named_among([stored_address], settings.address) != stored_address
    can_move = settings.discover is not None and NO_NETWORK not in (stored_address, settings.address)
    is_alone = member_addresses(store) == {stored_address}
    needs_recover = is_alone and not record.may_move
    if has_moved and (needs_recover or not can_move):
        raise wrong_address_error(path, stored_address, settings.address, is_alone)
    is_member = record.promises is None and not record.has_promised_nothing  # only a new node keeps `promises`
    if not is_member and not settings.finds_others:
        error = ValueError(
            f"{path} belongs to a node with peers= or discover= that is not a member yet, and other nodes may already "
            "count on it to form a cluster: give that argument again, or give this node an empty directory"
        )
        raise about_arguments(error, "peers", "discover")
    if record.members.excludes(record.identity):
        raise removed(stored_address)
    if has_moved and security is not None:
        _move(store, path, settings, security)


def connect_store(
    directory: Directory, durability: Literal["fsync", "process"], log_retain: int, cleanup: ExitStack
) -> Store:
    """Open an existing database. After a crash, its rows are checked before the write-ahead log is copied into it, so
    that damaged files stay as they were found. Raises `StorageError`."""
    try:
        tidy(directory.path)  # do this before writing anything, because the leftover files may have filled the disk
    except OSError as error:
        raise StorageError(f"{directory.path}: can't remove what an interrupted snapshot left: {error}") from error
    file = directory.file.absolute()
    # The stores are kept by connection, because `connect` reconnects if it converts the file of an old release.
    checked_stores: dict[sqlite3.Connection, Store] = {}
    progress = logged(f"{directory.path}: loading the dict", logger.info)

    def check_rows(db: sqlite3.Connection) -> None:
        mark = read_mark(directory.path) if durability == "fsync" else None
        checked_stores[db] = Store(db, sqlite_uri(file), log_retain=log_retain, mark=mark)
        checked_stores[db].preload(progress)

    connection = connect(file, durability, check_rows)
    cleanup.callback(connection.close)
    wal = connection.wal
    assert wal is not None
    try:
        open_files = OpenFiles(file, directory.link)
    except OSError as error:
        raise StorageError(f"{directory.path} was changed while the node was being opened: {error}") from error
    store = checked_stores.get(connection) or Store(connection, sqlite_uri(file), log_retain=log_retain, mark=wal.mark)
    store.attach(file, wal, open_files)
    return store


def _move(store: Store, path: Path, settings: NodeSettings, security: Security) -> None:
    """Give the node in `store` the address in `settings`. Raises `ValueError` if its cluster doesn't allow that, and
    `StorageError` if the same node is still running at its old address."""
    old = store.member.identity.address
    address = settings.address
    if not store.member.may_move:
        error = ValueError(
            f"{path} belongs to the node {old}, which can't move to {address} yet: all members must first run with "
            f"discover=. Keep this directory, and open it at {old} until then. If that address is gone for good, see "
            "`replidict recover --help`, or replace this node with a new one"
        )
        raise about_arguments(error, "discover")
    check_can_listen(address, settings.listen)  # fail before the directory belongs to this address
    try:
        with Client(old, security=security, timeout=Timeouts.of(settings.options).handshake, any_name=True) as client:
            is_running = client.node_id == store.member.identity.node_id
    except WrongRelease as error:
        raise StorageError(f"{path} was not opened, because it may be a copy of a running node. {error}") from None
    except ReplidictError:
        is_running = False
    if is_running:
        raise refused_copy(path, f"another process is already running as {old}, with the same node id. {COPY_ADVICE}")
    store.member.move(address)
    logger.info("%s: this node has moved here from %s", address, old)


def wrong_address_error(path: Path, owner: str, address: str, alone: bool) -> ValueError:
    """Return the error for a directory that is opened with `address` but belongs to the node `owner`. `alone` means
    that the owner has no peers."""
    command = f"replidict recover {shlex.quote(str(path))} --address {shlex.quote(address)}"
    if owner == NO_NETWORK:
        error = ValueError(
            f"{path} belongs to the node {owner}, not to {address}: its dict was created without an address. To keep "
            "its data, run the following command on one machine only, and give the others empty directories. Then "
            f"start all nodes, that one first, with the same peers= or discover=. The command is: {command}"
        )
        return about_arguments(error, "peers", "discover")
    if address == NO_NETWORK:
        return ValueError(
            f"{path} belongs to the node {owner}, not to {address}, which is the name of a dict without an address. "
            f"Open it with address={owner!r}, or give this dict another directory"
        )
    text = (
        f"{path} belongs to the node {owner}, not to {address}: open it under its own address, or give this node "
        "another directory"
    )
    if alone:
        return ValueError(f"{text}, or move it to the new one: {command}")
    error = ValueError(f"{text}. Only a node with discover= can take its directory to a new address")
    return about_arguments(error, "discover")


def founded_alone_error(path: Path, address: str) -> ValueError:
    """Return the error for a node that created its cluster alone and is opened with `peers=`."""
    error = ValueError(
        f"{path}: {address} created a cluster alone, and the peers= are not in it, so they would never see what is "
        "written here. To keep its data, run the following command on this machine only, and give the others empty "
        "directories. Then start all nodes, this one first, with the same peers=. The command is: "
        f"replidict recover {shlex.quote(str(path))}"
    )
    return about_arguments(error, "peers")


open_databases: set[Path] = set()
"""The databases that this process has open or is opening."""

_inherited_inodes: set[tuple[int, int]] = set()


def _after_fork_in_child() -> None:
    _inherited_inodes.update(map(inode_of, open_databases))
    _inherited_inodes.discard((0, 0))  # a database that doesn't exist
    open_databases.clear()


in_forked_child(_after_fork_in_child)
