"""A FUSE file system in memory that records every write, sync and change of a directory."""

import errno
import os
import stat
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path, PurePosixPath
from posixpath import basename, dirname

import msgspec

from tests.chaos.power.disk import ROOT, Contents, Inode, Link, Operation, Resize, Sync, Unlink, Write
from tests.chaos.power.ledger import NOTES, Note
from tests.support.clusters import wait_until

type Record = list[Operation | Note]

BLOCKS = 1 << 22


class CannotMount(Exception):
    """This system lacks FUSE, or doesn't let this user mount it."""


class Recorder:
    """The callbacks that libfuse calls, one at a time. A file handle is the number of an inode. The path of an open
    file is None once the file has been removed."""

    use_ns = True

    def __init__(self) -> None:
        self.record: Record = []
        self.is_mounted = False
        self._contents = Contents()
        self._inodes = {ROOT.number: ROOT}
        self._modes = {ROOT: stat.S_IFDIR | 0o700}
        self._changed_at = {ROOT: time.time_ns()}

    def _find(self, path: str, handle: int | None = None) -> Inode:
        if handle:
            return self._inodes[handle]
        inode = ROOT
        for name in PurePosixPath(path).parts[1:]:
            if name not in self._contents.directories[inode]:
                raise OSError(errno.ENOENT, path)
            inode = self._contents.directories[inode][name]
        return inode

    def _change(self, operation: Operation) -> None:
        self._contents.apply(operation)
        self._changed_at[operation.inode] = time.time_ns()
        self.record.append(operation)

    def _link(self, path: str, target: Inode, old_name: str | None = None) -> None:
        self._change(Link(self._find(dirname(path)), path, basename(path), target, old_name))

    def init(self, path):
        self.is_mounted = True

    def statfs(self, path):
        return {"f_bsize": 4096, "f_blocks": BLOCKS, "f_bfree": BLOCKS, "f_bavail": BLOCKS, "f_namemax": 255}

    def getattr(self, path, handle):
        inode = self._find(path, handle)
        size = len(self._contents.files[inode])
        return {
            "st_ino": inode.number,
            "st_mode": self._modes[inode],
            "st_nlink": 1,
            "st_uid": os.getuid(),
            "st_gid": os.getgid(),
            "st_size": size,
            "st_blocks": (size + 511) // 512,
            "st_mtime": self._changed_at[inode],
            "st_ctime": self._changed_at[inode],
        }

    def chmod(self, path, mode):
        self._modes[self._find(path)] = mode

    # -- directories --------------------------------------------------------------------------------------------------

    def readdir(self, path, handle):
        names = self._contents.directories[self._find(path)]
        return [(name, self.getattr(None, inode.number), 0) for name, inode in names.items()]

    def create(self, path, mode):
        inode = Inode(len(self._inodes) + 1, stat.S_ISDIR(mode))
        self._inodes[inode.number] = inode
        self._modes[inode] = mode
        self._changed_at[inode] = time.time_ns()
        self._link(path, inode)
        return inode.number

    def mknod(self, path, mode, device):
        self.create(path, mode)

    def mkdir(self, path, mode):
        self.create(path, stat.S_IFDIR | mode)

    def link(self, path, existing):
        self._link(path, self._find(existing))

    def rename(self, old, new):
        if dirname(old) == dirname(new):
            self._link(new, self._find(old), basename(old))
        else:
            self.link(new, old)
            self.unlink(old)

    def unlink(self, path):
        self._change(Unlink(self._find(dirname(path)), path, basename(path)))

    def rmdir(self, path):
        if self.readdir(path, None):
            raise OSError(errno.ENOTEMPTY, path)
        self.unlink(path)

    # -- files --------------------------------------------------------------------------------------------------------

    def open(self, path, flags):
        if flags & os.O_TRUNC:
            self.truncate(path, 0)
        return self._find(path).number

    def read(self, path, size, offset, handle):
        return bytes(self._contents.files[self._inodes[handle]][offset : offset + size])

    def write(self, path, data, offset, handle):
        if path == f"/{NOTES}":
            self.record.append(msgspec.json.decode(data, type=Note))
        else:
            self._change(Write(self._inodes[handle], path, offset, data))
        return len(data)

    def truncate(self, path, size, handle=None):
        self._change(Resize(self._find(path, handle), path, size))

    def fallocate(self, path, mode, offset, size, handle):
        if offset + size > len(self._contents.files[self._inodes[handle]]):
            self.truncate(path, offset + size, handle)

    def fsync(self, path, data_only, handle):
        self.record.append(Sync(self._find(path, handle), path))

    fsyncdir = fsync


@contextmanager
def recording(path: Path) -> Iterator[Record]:
    """Mount an empty file system at `path`, and yield its record. Raises `CannotMount`.

    Only other processes may use the files, because a thread of this one serves them.
    """
    try:
        from mfusepy import FUSE

        subprocess.run(["fusermount3", "--version"], check=True, capture_output=True)
    except (ImportError, OSError) as error:
        raise CannotMount(f"power cuts need Linux, fuse3 and mfusepy: {error}") from error
    path.mkdir()
    recorder = Recorder()
    with ThreadPoolExecutor(1) as pool:
        serving = pool.submit(
            FUSE, recorder, str(path), foreground=True, nothreads=True, use_ino=True, hard_remove=True
        )
        wait_until(lambda: recorder.is_mounted or serving.done(), "the file system is mounted")
        if not recorder.is_mounted:
            raise CannotMount("power cuts need access to /dev/fuse, and the right to mount") from serving.exception()
        try:
            yield recorder.record
        finally:
            subprocess.run(["fusermount3", "-u", "-z", path], check=True)
    path.rmdir()
