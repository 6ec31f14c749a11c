"""System calls in a portable form. Standard library only, so that every command can import it."""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import trio

SOCKET_PATH_BYTES_MAX: Final = 107 if sys.platform == "linux" else 103
"""sun_path has 108 bytes on Linux and 104 on macOS, including the terminating NUL."""
_BLOCK_BYTES: Final = 2 << 20
_UNSUPPORTED: Final = (errno.EINVAL, errno.ENOTSUP, errno.ENOTTY)
_UCRED: Final = struct.Struct("iIi")
"""Linux: process, user, group."""
_XUCRED: Final = struct.Struct("IIh16I")
"""macOS: version, user, number of groups, groups."""
_SOL_LOCAL: Final = 0
_LOCAL_PEERCRED: Final = 1


def flush(descriptor: int) -> None:
    """Write a file to permanent storage. On macOS, `fsync` stops at the drive's cache."""
    if (full := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        try:
            fcntl.fcntl(descriptor, full)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED:  # network file systems have only fsync
                raise
    os.fsync(descriptor)


def reserve(
    descriptor: int, start: int, size: int, *, on_block: Callable[[], object] = lambda: None
) -> None:
    """Allocate disk space for a range that nothing else is writing, and keep its content.

    Writing to a mapped file on a full disk would end the process. This raises OSError instead.
    """
    if allocate := getattr(os, "posix_fallocate", None):
        allocate(descriptor, start, size)
        return
    end = start + size
    while start < end:
        count = min(end - start, _BLOCK_BYTES)
        start += os.pwrite(
            descriptor, os.pread(descriptor, count, start).ljust(count, b"\0"), start
        )
        on_block()


def peer_uid(sock: socket.socket | trio.socket.SocketType) -> int | None:
    """Return the user at the other end of a Unix socket; None if the kernel no longer knows."""
    if (option := getattr(socket, "SO_PEERCRED", None)) is not None:
        level = socket.SOL_SOCKET
        layout = _UCRED
    else:
        level = _SOL_LOCAL
        option = _LOCAL_PEERCRED
        layout = _XUCRED
    with suppress(OSError):
        return int(layout.unpack(sock.getsockopt(level, option, layout.size))[1])
    return None


def slept_s() -> float:
    """Return the time spent suspended since boot. Only differences are meaningful."""
    names = "CLOCK_BOOTTIME", "CLOCK_MONOTONIC"
    if not hasattr(time, "CLOCK_BOOTTIME"):
        names = "CLOCK_MONOTONIC_RAW", "CLOCK_UPTIME_RAW"
    with_sleep, without = (time.clock_gettime(getattr(time, name)) for name in names)
    return with_sleep - without


def usable_cores() -> int:
    """Return the number of cores that this process may be scheduled on."""
    affinity = getattr(os, "sched_getaffinity", None)
    return len(affinity(0)) if affinity else os.cpu_count() or 1


def be_nice(nice: int) -> None:
    """Lower our priority to `nice`. Never raises it: that needs root.

    On Linux this affects the calling thread and whatever it starts; on macOS, the whole process.
    """
    if nice > os.getpriority(os.PRIO_PROCESS, 0):
        os.setpriority(os.PRIO_PROCESS, 0, nice)


def can_switch_user() -> bool:
    """Whether root can take on a user's IDs and return, which `as_user` needs."""
    return hasattr(os, "setresuid")


def is_root() -> bool:
    """Whether root started this process, even inside `as_user`."""
    saved = getattr(os, "getresuid", None)
    return bool((saved()[2] if saved else os.geteuid()) == 0)


@contextmanager
def as_user(uid: int, gid: int, groups: Sequence[int]) -> Iterator[None]:
    """Take on a user's IDs. The saved ID stays root's, so the user cannot trace this process."""
    if sys.platform == "linux":
        uids = os.getresuid()
        gids = os.getresgid()
        joined = os.getgroups()
        os.setgroups(groups)
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, 0)
        try:
            yield
        finally:
            os.setresuid(*uids)
            os.setresgid(*gids)
            os.setgroups(joined)
    else:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
