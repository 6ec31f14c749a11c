"""Simulates macOS on Linux, by removing Linux's facilities and adding stand-ins for those of macOS.

A process that has this directory on PYTHONPATH runs this way, as do its Python children. psutil, trio's
event loop and p2pd keep their Linux implementations; each has its own for macOS.
"""

import ctypes
import errno
import fcntl
import os
import resource
import socket
import struct
import sys
import time

F_FULLFSYNC = 51
_REMOVED = {
    os: "O_PATH getresgid getresuid pidfd_open posix_fallocate sched_getaffinity sched_setaffinity"
    " setresgid setresuid fdatasync memfd_create eventfd",
    socket: "SO_PEERCRED",
    time: "CLOCK_BOOTTIME",
}
_CHECKED = ("murmura.", "__main__")


def remove_linux(change=setattr, delete=delattr):
    """Pass a monkeypatch's methods to have it undone."""
    getsockopt, control = socket.socket.getsockopt, fcntl.fcntl
    setrlimit, setpriority, sysconf = resource.setrlimit, os.setpriority, os.sysconf
    peercred, boottime = socket.SO_PEERCRED, time.CLOCK_BOOTTIME

    def local_peercred(sock, level, option, *size):
        if (level, option) != (0, 1) or sock.family != socket.AF_UNIX:
            return getsockopt(sock, level, option, *size)
        _, uid, gid = struct.unpack("3i", getsockopt(sock, socket.SOL_SOCKET, peercred, 12))
        return struct.pack("=IIhxxI60x", 0, uid, 1, gid)[: size[0]]

    def full_fsync(descriptor, command, *arguments):
        if command == F_FULLFSYNC:
            return os.fsync(descriptor)
        return control(descriptor, command, *arguments)

    def unenforced(kind, limits):
        if kind != resource.RLIMIT_DATA:
            setrlimit(kind, limits)

    def of_processes_only(which, who, nice):
        if who not in (0, os.getpid()):
            raise ProcessLookupError(errno.ESRCH, "No such process")
        setpriority(which, who, nice)

    for module, names in _REMOVED.items():
        for name in names.split():
            if hasattr(module, name):
                delete(module, name)
    change(socket, "__all__", [name for name in socket.__all__ if hasattr(socket, name)])
    change(socket.socket, "getsockopt", local_peercred)
    change(fcntl, "fcntl", full_fsync)
    change(fcntl, "F_FULLFSYNC", F_FULLFSYNC)
    change(resource, "setrlimit", unenforced)
    change(os, "setpriority", of_processes_only)
    change(os, "sysconf", lambda name: sysconf("absent" if name == "SC_AVPHYS_PAGES" else name))
    change(time, "CLOCK_MONOTONIC_RAW", boottime)
    change(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
    for name in ("stat", "listdir", "scandir"):
        change(os, name, _without_kernel_files(getattr(os, name)))


def hide_kernel_files():
    """Also keep Murmura from opening /proc and /sys, and from glibc's functions. Cannot be undone."""

    def audit(event, arguments):
        if event == "open":
            _refuse_kernel_file(arguments[0])
        elif event == "ctypes.dlsym" and arguments[1] in ("prctl", "malloc_trim", "unshare"):
            raise AttributeError(arguments[1])

    sys.addaudithook(audit)
    assert not hasattr(ctypes.CDLL(None), "prctl")


def _without_kernel_files(function):
    def call(*arguments, **options):
        _refuse_kernel_file(arguments[0] if arguments else "")
        return function(*arguments, **options)

    for capability in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        if function in capability:
            capability.add(call)
    return call


def _refuse_kernel_file(path):
    if not str(path).startswith(("/proc/", "/sys/")):
        return
    frame = sys._getframe(2)
    while frame.f_globals["__name__"].partition(".")[0] in sys.stdlib_module_names:
        frame = frame.f_back
    if frame.f_globals["__name__"].startswith(_CHECKED):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))
