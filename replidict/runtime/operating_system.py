"""What differs between operating systems: file locks, reading at an offset, syncing, the clock, and sockets.

On Windows:

1. A file can't be removed or renamed while a process has it open. So nobody can replace a lock file that is in use.
2. A thread that waits for sockets can be woken only through a socket, not through a pipe.
3. Ctrl-C does not interrupt a thread that waits for a lock. The signal is handled only after the wait.
4. With `SO_REUSEADDR`, two processes can listen on the same port.
5. The mode of a new file is ignored. It inherits its folder's permissions, which often let every user read it.
"""

import errno
import mmap
import os
import re
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from io import FileIO
from math import inf
from pathlib import Path
from urllib.parse import quote, unquote

from replidict.runtime import nonblocking
from replidict.runtime.files import is_folder
from replidict.signals import ignoring

if sys.platform == "win32":
    import msvcrt
    import winreg
else:
    import fcntl
    import resource
    import termios

BINARY = getattr(os, "O_BINARY", 0)
"""A flag for `os.open`. Without it, Windows converts the line endings."""

DIRECTORY = getattr(os, "O_DIRECTORY", 0)
"""A flag for `os.open`, to open a directory. It is 0 on Windows, where directories can't be opened."""

OPEN_FILES_STAY = sys.platform == "win32"
"""True if the system prevents open files from being removed or renamed."""

FSYNC_STOPS_IN_CACHE = sys.platform == "darwin"
"""True if `fsync` leaves the data in the disk's cache, where a power cut loses it. `sync_descriptor` never does."""

# Constants of macOS that Python may lack.
_MACOS_OFD_SETLK = 90
_MACOS_SO_NWRITE = 0x1024

_WINDOWS_CREATE_NEW = 1
_WINDOWS_ONLY_THESE_RULES = 4  # DACL_SECURITY_INFORMATION

# `clock` is set at import, so that deadlines still work in tests that freeze time by patching the `time` module.
if sys.platform == "win32":
    clock: Callable[[], float] = time.perf_counter  # `monotonic` advances in steps of 16 ms
else:
    clock = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
"""Returns the time in seconds on this machine's monotonic clock. On Linux, macOS and Windows, the clock keeps running
while the machine is suspended, so an expired lease can't seem valid afterwards."""


def boot_id() -> str | None:
    """Return an id that two processes share only if their `clock` is the same one, or None if that can't be known."""
    try:
        return _boot_id()
    except OSError, ImportError, AttributeError:  # `ctypes` or a function of the C library may be missing
        return None


if sys.platform == "win32":

    def _boot_id() -> str | None:
        """Return the id of this installation of Windows, the machine's name, and how often it has booted."""
        machine = _registry_value(r"SOFTWARE\Microsoft\Cryptography", "MachineGuid")
        memory = r"SYSTEM\CurrentControlSet\Control\Session Manager\Memory Management"
        boots = _registry_value(rf"{memory}\PrefetchParameters", "BootId")
        return f"{machine} {socket.gethostname()} {boots}"

    def _registry_value(path: str, name: str) -> object:
        with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, path, access=winreg.KEY_READ | winreg.KEY_WOW64_64KEY) as key:
            return winreg.QueryValueEx(key, name)[0]

elif sys.platform == "darwin":

    def _boot_id() -> str | None:
        """Return the id that the kernel draws at each boot."""
        import ctypes

        found = ctypes.create_string_buffer(64)
        size = ctypes.pointer(ctypes.c_size_t(len(found)))
        if ctypes.CDLL(None).sysctlbyname(b"kern.bootsessionuuid", found, size, None, ctypes.c_size_t(0)):
            return None
        return found.value.decode() or None

else:

    def _boot_id() -> str | None:
        """Return Linux's boot id and the offsets of this process's time namespace."""
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        namespaces = Path("/proc/self/ns")
        try:
            own = (namespaces / "time").readlink()  # a process that has dropped its privileges can't list the folder
        except FileNotFoundError:
            namespaces.stat()  # raises if /proc belongs to another PID namespace
            return boot  # this kernel has no time namespaces
        if own != (namespaces / "time_for_children").readlink():
            return None  # only the offsets of the namespace for children can be read
        return " ".join([boot, *Path("/proc/self/timens_offsets").read_text().split()])


SECONDS_MAX = 9_223_372_036
"""The longest duration that a caller may give, on every system. It is `threading.TIMEOUT_MAX` of Linux."""

_LONGEST_WAIT = 2_000_000 if sys.platform == "win32" else SECONDS_MAX


def system_timeout(seconds: float) -> float:
    """Shorten a timeout to what the system's sockets, locks and queues accept. On Windows, that is about 23 days."""
    return min(seconds, _LONGEST_WAIT)


SIGNALS_EVERY = 0.1
"""How often `acquire_polling` wakes up to handle signals, in seconds."""


def acquire_polling(lock: threading.Lock, blocking: bool, timeout: float) -> bool:
    """Like `Lock.acquire`, but also handles the signals that don't interrupt the wait: on Windows, all of them, and
    elsewhere those that another thread has received."""
    end = clock() + timeout if timeout >= 0 else inf  # as for `Lock.acquire`, -1 means no timeout
    while blocking and (left := end - clock()) > 0:
        if lock.acquire(timeout=min(left, SIGNALS_EVERY)):
            return True
    return lock.acquire(blocking=False)


acquire: Callable[[threading.Lock, bool, float], bool] = type(threading.Lock()).acquire
"""Like `Lock.acquire`, but Ctrl-C interrupts it on Windows, too."""
if sys.platform == "win32":
    acquire = acquire_polling


def count_wakeups() -> int:
    """Return how often the calling thread has slept and been woken. Only Linux reports that, so it is 0 elsewhere."""
    if sys.platform == "linux":
        return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
    return 0


def thread_times() -> dict[int, float]:
    """Return the CPU time of each of the program's threads, by native id. It is empty except on Linux."""
    times: dict[int, float] = {}
    if sys.platform == "linux":
        for native_id in filter(None, (thread.native_id for thread in threading.enumerate())):
            # This is what `pthread_getcpuclockid` returns, but that may crash if the thread has just ended.
            clock_id = (~native_id << 3) | 6
            with ignoring(OSError):
                times[native_id] = time.clock_gettime(clock_id)
    return times


def signal_self(number: int) -> None:
    """Have this process handle a signal, as if another one had sent it."""
    if sys.platform == "win32":
        signal.raise_signal(number)  # `os.kill` would end the process at once
    else:
        os.kill(os.getpid(), number)


# -- files ------------------------------------------------------------------------------------------------------------


def inode_of(path: Path) -> tuple[int, int]:
    """Return a path's device and inode, or (0, 0) if it doesn't exist. SQLite identifies files by this pair."""
    try:
        status = path.stat()
    except OSError:
        return 0, 0
    return status.st_dev, status.st_ino


def sqlite_uri(path: Path) -> str:
    """Return the URI with which SQLite opens a file. It takes no host, so a network share goes into the URI's path."""
    # `Path.as_uri` would import `urllib.request` and `ssl`, which takes long.
    quoted = quote(os.fsencode(path.absolute().as_posix()), safe="/:")
    return f"file://{quoted}" if quoted.startswith("/") else f"file:///{quoted}"  # the latter begins with a drive


def path_in_url(quoted: str) -> str:
    """Return the file name for the path of a URL. On Windows, `/C:/folder` stands for `C:/folder`."""
    path = unquote(quoted)
    return re.sub("^/(?=[A-Za-z]:)", "", path) if sys.platform == "win32" else path


def open_secret(path: Path) -> FileIO:
    """Create or empty a file that other users can't read, except for administrators, and open it for writing. Raises
    `OSError`."""
    if sys.platform == "win32":
        _keep_from_other_users(str(path))
    return FileIO(path, "w", opener=partial(os.open, mode=0o600))


if sys.platform == "win32":

    def _keep_from_other_users(path: str) -> None:
        """Allow only this user, the file's owner, the system and administrators to use a file, which is created if
        necessary. A file system without permissions, such as exFAT, ignores that."""
        import ctypes
        from ctypes import byref, c_void_p

        kernel = ctypes.WinDLL("kernel32", use_last_error=True)
        security = ctypes.WinDLL("advapi32", use_last_error=True)
        kernel.CreateFileW.restype = c_void_p

        def check(succeeded: int) -> None:
            if not succeeded:
                raise ctypes.WinError(ctypes.get_last_error())

        own_token = c_void_p(-4)
        token_user = (c_void_p * 32)()  # TOKEN_USER, which begins with the address of the user's id
        check(security.GetTokenInformation(own_token, 1, token_user, ctypes.sizeof(token_user), byref(c_void_p())))
        with ExitStack() as allocated:
            user = ctypes.c_wchar_p()
            check(security.ConvertSidToStringSidW(c_void_p(token_user[0]), byref(user)))
            allocated.callback(kernel.LocalFree, user)
            # S-1-3-4 is the file's owner, such as a service, which an administrator's command must not lock out.
            rules = f"D:P(A;;FA;;;{user.value})(A;;FA;;;S-1-3-4)(A;;FA;;;SY)(A;;FA;;;BA)"
            permissions = c_void_p()
            check(security.ConvertStringSecurityDescriptorToSecurityDescriptorW(rules, 1, byref(permissions), None))
            allocated.callback(kernel.LocalFree, permissions)
            attributes = (c_void_p * 3)(struct.calcsize("3P"), permissions, None)  # SECURITY_ATTRIBUTES

            def create() -> bool:
                """Create the file with its permissions, or another user could open it first, and keep it open."""
                handle = kernel.CreateFileW(path, 0, 0, attributes, _WINDOWS_CREATE_NEW, 0, None)
                return handle != c_void_p(-1).value and bool(kernel.CloseHandle(c_void_p(handle)))

            # A file that came with a copied folder has that folder's permissions, and this user may not be its owner.
            if not create() and not security.SetFileSecurityW(path, _WINDOWS_ONLY_THESE_RULES, permissions):
                Path(path).unlink(missing_ok=True)
                check(create())


def lock(descriptor: int, *, shared: bool = False) -> None:
    """Lock an open file without waiting.

    Raises `BlockingIOError` if another process has locked it, or another `OSError` if locking fails. Several processes
    can hold a `shared` lock at once, except on Windows.
    """
    if sys.platform == "win32":
        try:
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except OSError as error:
            raise BlockingIOError(error.errno, "another process has locked it") from error
    else:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)


def unlock(descriptor: int) -> None:
    """Unlock an open file. Raises `OSError`."""
    if sys.platform == "win32":
        msvcrt.locking(descriptor, msvcrt.LK_UNLCK, 1)
    else:
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def share_range(descriptor: int, start: int, length: int, *, held: bool = True) -> None:
    """Take or release a read lock on some bytes of a file. Unlike an ordinary POSIX lock, it stays if the process
    closes another descriptor of the file. Does nothing if the system or the file system has no such locks."""
    if sys.platform != "win32":
        kind = fcntl.F_RDLCK if held else fcntl.F_UNLCK
        with ignoring(OSError):
            if sys.platform == "darwin":
                fcntl.fcntl(descriptor, _MACOS_OFD_SETLK, struct.pack("qqihh", start, length, 0, kind, os.SEEK_SET))
            elif sys.platform == "linux" and hasattr(fcntl, "F_OFD_SETLK"):
                fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, struct.pack("hhqqi0q", kind, os.SEEK_SET, start, length, 0))


def drop_cached(descriptor: int, start: int = 0, length: int = 0) -> None:
    """On Linux, drop a part of a file from the system's cache, so that it is next read from the disk. A `length` of 0
    means all the rest. Raises `OSError`."""
    if sys.platform == "linux":
        os.posix_fadvise(descriptor, start, length, os.POSIX_FADV_DONTNEED)


def read_from_disk(descriptor: int, size: int, offset: int) -> bytes:
    """Like `read_at`, but bypass the system's cache where that is possible, and leave the cache as it is."""
    if sys.platform == "linux":
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
        padding = offset % mmap.PAGESIZE  # the offset, the length and the buffer must all be aligned
        end = padding + size
        try:
            fcntl.fcntl(descriptor, fcntl.F_SETFL, flags | os.O_DIRECT)
            with mmap.mmap(-1, end + -end % mmap.PAGESIZE) as buffer:
                count = os.preadv(descriptor, [buffer], offset - padding)
                return buffer[padding : min(end, count)]
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.ENOMEM):  # `EINVAL`: the file system can't do it
                raise
        finally:
            fcntl.fcntl(descriptor, fcntl.F_SETFL, flags)
    return read_at(descriptor, size, offset)


def read_at(descriptor: int, size: int, offset: int) -> bytes:
    """Read up to `size` bytes at an offset in a file. No other thread may use the file at the same time. Raises
    `OSError`."""
    if sys.platform == "win32":
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, size)
    return os.pread(descriptor, size, offset)


if sys.platform == "win32":

    def write_at(descriptor: int, data: bytes, offset: int) -> int:
        """Write at an offset in a file. No other thread may use the file at the same time. Raises `OSError`."""
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.write(descriptor, data)
else:
    write_at = os.pwrite


def allocate(descriptor: int, size: int) -> None:
    """Extend a file with zeros to `size` bytes, and have the disk set that space aside. Raises `OSError`."""
    if sys.platform != "win32" and hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(descriptor, 0, size)
            return
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP):  # these mean that the file system can't do it
                raise
    end = os.lseek(descriptor, 0, os.SEEK_END)
    while end < size:
        end += os.write(descriptor, bytes(min(size - end, 1024 * 1024)))


def sync(path: str | os.PathLike[str]) -> None:
    """Sync a file, or the entries of a directory, to disk. Raises `OSError`."""
    if sys.platform == "win32" and is_folder(os.fspath(path)):
        return  # Windows can't sync directories, and doesn't have to, because NTFS keeps a journal of file names
    descriptor = os.open(path, os.O_RDWR if sys.platform == "win32" else os.O_RDONLY)
    try:
        sync_descriptor(descriptor)
    finally:
        os.close(descriptor)


def sync_descriptor(descriptor: int) -> None:
    """Sync an open file to disk. Raises `OSError`."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)  # on macOS, `fsync` leaves the data in the disk's cache
            return
        except OSError as error:
            # Some file systems don't support it. But a sync that has really failed must not be tried again.
            if error.errno in (errno.EIO, errno.ENOSPC, errno.EDQUOT):
                raise
    os.fsync(descriptor)


def descriptor_limit() -> int:
    """Return how many files and sockets this process may have open. Windows has no such limit."""
    limit = sys.maxsize
    if sys.platform != "win32":  # with an early `return`, mypy would still look for `resource` on Windows
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return limit


def user_id() -> int:
    """Return the effective user id of this process, or 0 on Windows, where users have no such id."""
    if sys.platform == "win32":
        return 0
    return os.geteuid()


# -- sockets ----------------------------------------------------------------------------------------------------------


def listen_alone(sock: socket.socket) -> None:
    """Let a socket bind to a port despite lingering connections, but not if another socket is listening on that
    port."""
    if sys.platform == "win32":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
    else:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def unacknowledged_bytes(sock: socket.socket) -> int:
    """Return how many bytes a TCP socket has accepted that have not reached the other machine, or 0 if the system
    doesn't report that."""
    with ignoring(OSError):
        if sys.platform == "linux":
            return int.from_bytes(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
        if sys.platform == "darwin":
            return sock.getsockopt(socket.SOL_SOCKET, _MACOS_SO_NWRITE)
    return 0


def peer_of(sock: socket.socket) -> tuple[int, int | None]:
    """Return the user id and the process id of the process at the other end. The process id is None if the operating
    system doesn't report it. Raises `OSError` if the system reports neither."""
    if hasattr(socket, "SO_PEERCRED"):
        pid, uid, _ = struct.unpack("iII", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        return uid, pid
    data = sock.getsockopt(0, 1, 76)  # LOCAL_PEERCRED gives `struct xucred`: version, uid, groups
    _, uid = struct.unpack_from("II", data)
    if sys.platform == "darwin":
        with suppress(OSError):  # the other end has been closed
            return uid, sock.getsockopt(0, 2)  # LOCAL_PEERPID
    return uid, None


def usable_host(host: str) -> str:
    """Return the host on which to listen. `::` stands for all interfaces, even if this machine has no IPv6."""
    return "0.0.0.0" if host == "::" and not socket.has_dualstack_ipv6() else host


def socket_error(code: int) -> OSError:
    """Return the exception for an error code that a socket reported."""
    if sys.platform == "win32":
        return OSError(code, socket.errorTab.get(code, f"error {code}"))
    return OSError(code, os.strerror(code))


def block_sigpipe() -> None:
    """Block SIGPIPE in the calling thread and those that it starts, for libraries that send without `NO_SIGPIPE`."""
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])


PIPE_READ_BYTES = 4096


class PipeEnd:
    """One end of a pipe that wakes a thread. On Windows it is a socket, because Windows can't poll pipes.

    The descriptor is closed when this object is garbage-collected. A thread that uses `number` must therefore keep a
    reference to the object, or the system may reuse the number for another file.
    """

    def __init__(self, number: int, sock: socket.socket | None = None) -> None:
        self.number = number
        self._socket = sock
        self._buffer = nonblocking.Buffer(PIPE_READ_BYTES)

    def read(self) -> None:
        """Empty the pipe."""
        if self._socket is None:
            self._buffer.read(self.number, PIPE_READ_BYTES)
        else:
            self._socket.recv(PIPE_READ_BYTES)

    def write(self) -> None:
        """Wake the thread at the other end. Raises `BlockingIOError` if the pipe is full."""
        if self._socket is None:
            nonblocking.write(self.number, b"!")
        else:
            self._socket.send(b"!")

    def close(self) -> None:
        """Close this end. Idempotent."""
        number = self.number
        self.number = -1
        if self._socket is not None:
            self._socket.close()
        elif number >= 0:
            os.close(number)

    __del__ = close


def pipe() -> tuple[PipeEnd, PipeEnd]:
    """Create a non-blocking pipe. Returns its read end, which can be polled, and its write end."""
    if sys.platform == "win32":
        sockets = socket.socketpair()
        for each in sockets:
            each.setblocking(False)
        return PipeEnd(sockets[0].fileno(), sockets[0]), PipeEnd(sockets[1].fileno(), sockets[1])
    descriptors = os.pipe()
    for number in descriptors:
        os.set_blocking(number, False)
    return PipeEnd(descriptors[0]), PipeEnd(descriptors[1])
