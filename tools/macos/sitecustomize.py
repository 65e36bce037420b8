"""Makes this interpreter behave like one on macOS, as far as this project's code can tell.

- `sys.platform` is "darwin", and Linux's own functions and constants are missing. The standard library and installed
  packages still see them.
- There is no /proc, except for psutil, which has other means on macOS. Nor is there /dev/shm or /dev/full.
- The calls of macOS that the project uses are translated.
- Unix sockets have short paths and small buffers, and the only loopback address of IPv4 is 127.0.0.1.
- `multiprocessing` spawns its processes.

The kernel, the file system, SQLite and programs that are not written in Python remain those of Linux.
"""

import _socket
import ctypes
import errno
import fcntl
import multiprocessing.context
import os
import resource
import runpy
import select
import socket
import struct
import subprocess
import sys
import time
from functools import wraps
from types import ModuleType

LINUX_ONLY = {
    "fdatasync", "posix_fallocate", "posix_fadvise", "POSIX_FADV_DONTNEED", "O_DIRECT", "O_PATH", "O_TMPFILE",
    "memfd_create", "eventfd", "pidfd_open", "pipe2", "sched_getaffinity", "sched_setaffinity", "copy_file_range",
    "splice", "getxattr", "setxattr", "listxattr", "epoll", "CLOCK_BOOTTIME", "pthread_getcpuclockid", "SO_PEERCRED",
    "TCP_USER_TIMEOUT", "TCP_KEEPIDLE", "TCP_CORK", "TCP_QUICKACK", "MSG_MORE", "F_SETSIG", "F_SETPIPE_SZ",
    "F_GETPIPE_SZ", "F_OFD_SETLK", "F_OFD_GETLK", "prlimit",
}  # fmt: skip
MISSING_PATHS = ("/proc/", "/dev/shm/", "/dev/full/")

# The numbers of macOS.
F_GETPATH = 50
F_FULLFSYNC = 51
F_OFD_SETLK = 90
SOL_LOCAL = 0
LOCAL_PEERCRED = 1
LOCAL_PEERPID = 2
SO_NWRITE = 0x1024
SOCKET_PATH_BYTES = 103
SOCKET_BUFFER_BYTES = 8192

# What they are translated to.
LINUX_OFD_SETLK = fcntl.F_OFD_SETLK
LINUX_PEERCRED = socket.SO_PEERCRED
LINUX_OUTQ = 0x5411
linux_fsync = os.fsync
linux_readlink = os.readlink
with open("/proc/sys/kernel/random/boot_id", "rb") as boot_file:
    BOOT_ID = boot_file.read().strip()

STANDARD_LIBRARY = (os.path.dirname(os.__file__) + os.sep, "<frozen ")


def replaces(owner, name):
    """Make a function replace an attribute. It gets the original as its first argument."""
    original = getattr(owner, name)

    def decorate(function):
        @wraps(original)
        def replacement(*arguments, **keywords):
            return function(original, *arguments, **keywords)

        setattr(owner, name, replacement)
        for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
            if original in functions:
                functions.add(replacement)

    return decorate


def error(code, *path):
    return OSError(code, os.strerror(code), *path)


# -- the platform -----------------------------------------------------------------------------------------------------


getframe = sys._getframe


def is_project(frame):
    file = frame.f_code.co_filename
    return not file.startswith(STANDARD_LIBRARY) and "site-packages" not in file


class EmulatedModule(ModuleType):
    """A module of the standard library that shows the project what it has on macOS. Libraries see what it has here."""

    def __new__(cls, name):
        """The import system creates every module with `type(sys)(name)`. Those stay plain."""
        return ModuleType(name)

    def __getattribute__(self, name):
        value = super().__getattribute__(name)
        if name in LINUX_ONLY and is_project(getframe(1)):
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        if name == "platform" and value == "linux" and is_project(getframe(1)):
            return "darwin"
        return value


for module in (sys, os, select, time, socket, fcntl, resource):
    module.__class__ = EmulatedModule
multiprocessing.context._default_context._default_context = multiprocessing.get_context("spawn")


def sysctlbyname(name, buffer, size, new, new_size):
    if name != b"kern.bootsessionuuid":
        return -1
    buffer.value = BOOT_ID
    return 0


ctypes.CDLL.sysctlbyname = staticmethod(sysctlbyname)


# -- files ------------------------------------------------------------------------------------------------------------


def check_path(path):
    """Raise `FileNotFoundError` if macOS lacks this path."""
    if isinstance(path, str | bytes | os.PathLike) and f"{os.fsdecode(path)}/".startswith(MISSING_PATHS):
        frame = sys._getframe()
        while frame is not None:
            if frame.f_globals.get("__name__", "").startswith("psutil"):
                return
            frame = frame.f_back
        raise error(errno.ENOENT, path)


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir", "os.mkdir"):
        check_path(arguments[0])


sys.addaudithook(audit)


def checking_path(original, path, *arguments, **keywords):
    check_path(path)
    return original(path, *arguments, **keywords)


for name in ("stat", "readlink", "access"):  # these raise no audit event
    replaces(os, name)(checking_path)

fcntl.F_GETPATH = F_GETPATH
fcntl.F_FULLFSYNC = F_FULLFSYNC


@replaces(fcntl, "fcntl")
def control_file(original, descriptor, command, argument=0):
    if command == F_FULLFSYNC:
        linux_fsync(descriptor)
        return 0
    if command == F_GETPATH:
        path = linux_readlink(b"/proc/self/fd/%d" % descriptor)
        if not path.startswith(b"/"):
            raise error(errno.EBADF)
        return path.removesuffix(b" (deleted)").ljust(len(argument), b"\0")
    if command == F_OFD_SETLK:
        start, length, _, kind, whence = struct.unpack("qqihh", argument)
        return original(descriptor, LINUX_OFD_SETLK, struct.pack("hhqqi0q", kind, whence, start, length, 0))
    return original(descriptor, command, argument)


# -- sockets ----------------------------------------------------------------------------------------------------------


def check_socket_path(address):
    path = os.fsencode(address)
    if len(path) > SOCKET_PATH_BYTES:
        raise OSError("AF_UNIX path too long")
    if path.startswith(b"\0"):
        raise error(errno.ENOENT)
    check_path(path)


@replaces(socket.socket, "__init__")
def create(original, sock, *arguments, **keywords):
    original(sock, *arguments, **keywords)
    if sock.family == socket.AF_UNIX:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER_BYTES // 2)  # Linux doubles it


@replaces(socket.socket, "bind")
def bind(original, sock, address):
    if sock.family == socket.AF_UNIX:
        check_socket_path(address)
    elif str(address[0]).startswith("127.") and address[0] != "127.0.0.1":
        raise error(errno.EADDRNOTAVAIL)
    original(sock, address)


@replaces(socket.socket, "connect")
def connect(original, sock, address):
    if sock.family != socket.AF_UNIX:
        return original(sock, address)
    check_socket_path(address)
    try:
        return original(sock, address)
    except BlockingIOError:  # the listener's backlog is full
        raise error(errno.ECONNREFUSED) from None


@replaces(socket.socket, "getsockopt")
def get_option(original, sock, level, name, *size):
    if level == SOL_LOCAL and name in (LOCAL_PEERCRED, LOCAL_PEERPID) and sock.family == socket.AF_UNIX:
        process, user, _ = struct.unpack("iII", original(sock, socket.SOL_SOCKET, LINUX_PEERCRED, 12))
        return process if name == LOCAL_PEERPID else struct.pack("II", 0, user).ljust(*size, b"\0")
    if (level, name) == (socket.SOL_SOCKET, SO_NWRITE):
        return int.from_bytes(fcntl.ioctl(sock, LINUX_OUTQ, bytes(4)), sys.byteorder)
    return original(sock, level, name, *size)


class BasicSocket(_socket.socket):
    """The class from which gevent derives its own sockets."""

    __slots__ = ()
    getsockopt = socket.socket.getsockopt


_socket.socket = BasicSocket


@replaces(socket.socket, "shutdown")
def shut_down(original, sock, how):
    if sock.family == socket.AF_UNIX and sock.fileno() >= 0:
        poller = select.poll()
        poller.register(sock, select.POLLHUP)
        if poller.poll(0):  # the other end has been closed
            raise error(errno.ENOTCONN)
    original(sock, how)


# -- interpreters that would not load this file -----------------------------------------------------------------------


@replaces(subprocess.Popen, "__init__")
def start(original, process, args, *arguments, env=None, **keywords):
    if isinstance(args, list) and args[1:3] == ["-IBS", "-c"]:  # the watchdog of `replidict lock`
        args = [*args[:3], f"import runpy; runpy.run_path({__file__!r}); {args[3]}", *args[4:]]
    if env is not None:
        folders = [env.get("PYTHONPATH"), os.path.dirname(__file__)]
        env = {**env, "PYTHONPATH": os.pathsep.join(map(os.fspath, filter(None, folders)))}
    original(process, args, *arguments, env=env, **keywords)


@replaces(os, "posix_spawn")
def spawn(original, path, command, *arguments, **keywords):
    if list(command[1:2]) == ["-PS"]:  # a node process, which runs without `site`
        command = [*command[:2], __file__, *command[2:]]
    return original(path, command, *arguments, **keywords)


if __name__ == "__main__":
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
