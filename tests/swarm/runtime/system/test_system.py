"""The portable calls, on Linux and on a simulated macOS (`tests.without_linux`)."""

from __future__ import annotations

import errno
import fcntl
import os
import re
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from functools import partial
from types import SimpleNamespace

import psutil
import pytest

from murmura.node.errors import PermissionRefusedError
from murmura.node.machine.host.limits import raise_descriptor_limit
from murmura.node.machine.host.node_user import node_user
from murmura.node.machine.host.paths import temporary_root
from murmura.swarm.runtime.system import calls, readings
from testkit.node.processes import REPOSITORY
from testkit.patience import PATIENCE_S
from tests.without_linux import F_FULLFSYNC, remove_linux

LINUX_ONLY = re.compile(
    r"prctl|pidfd|SO_PEERCRED|CLOCK_BOOTTIME|sched_[gs]etaffinity|posix_fallocate|RLIMIT_DATA"
    r"""|os\.fsync|fdatasync|[gs]etres[ug]id|setpriority|sysconf\(|["']/(proc|sys)/"""
)
OF_LINUX_FEATURES = {
    "node/commands/cli/as_node_user.py": "`node_user` refuses other systems",
    "node/machine/host/mounts.py": "`node_user` refuses other systems",
    "node/machine/host/container.py": "cgroups, which may be absent",
    "node/machine/lifecycle/notices.py": "a cloud's firmware, which may be absent",
}


@pytest.fixture
def macos(monkeypatch):
    remove_linux(partial(monkeypatch.setattr, raising=False), monkeypatch.delattr)


@pytest.fixture(params=["linux", "macos"])
def either(request):
    if request.param == "macos":
        request.getfixturevalue("macos")


def python(code, *, simulated=False, **options):
    path = [REPOSITORY, *([REPOSITORY / "tests/without_linux"] if simulated else [])]
    environ = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, path))}
    return subprocess.Popen([sys.executable, "-c", code], env=environ, text=True, **options)


def test_linux_calls_are_in_one_package():
    found = {
        path.relative_to(REPOSITORY).as_posix()
        for package in ("protocols", "swarm", "moe", "node")
        for path in (REPOSITORY / package).rglob("*.py")
        if path.parent != REPOSITORY / "swarm/runtime/system"
        and LINUX_ONLY.search(path.read_text("utf-8"))
    }
    assert found == set(OF_LINUX_FEATURES)


def test_reserved_space_is_allocated_and_keeps_its_content(tmp_path, either):
    size = 5 << 20
    with (tmp_path / "file").open("wb+", buffering=0) as file:
        os.pwrite(file.fileno(), b"kept", 3 << 20)
        calls.reserve(file.fileno(), 1, size - 1)
        calls.flush(file.fileno())
        assert os.fstat(file.fileno()).st_blocks * 512 >= size
        assert file.read() == (bytes(3 << 20) + b"kept").ljust(size, b"\0")


def test_a_flush_reaches_the_drive_and_hides_no_failure(macos, monkeypatch):
    def flush(code):
        def control(descriptor, command):
            done.append(command)
            if code:
                raise OSError(code, os.strerror(code))

        done = []
        monkeypatch.setattr(fcntl, "fcntl", control)
        monkeypatch.setattr(os, "fsync", lambda _: done.append("fsync"))
        calls.flush(0)
        return done

    assert flush(0) == [F_FULLFSYNC]
    assert flush(errno.ENOTSUP) == [F_FULLFSYNC, "fsync"]
    with pytest.raises(OSError, match="No space"):
        flush(errno.ENOSPC)


def test_the_user_of_a_socket_is_known(either):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        assert calls.peer_uid(ours) == os.geteuid()
    assert calls.peer_uid(ours) is None


def test_sleep_is_the_difference_of_two_clocks(either, monkeypatch):
    monkeypatch.setattr(
        time, "clock_gettime", lambda clock: 9.0 - 4 * (clock == time.CLOCK_MONOTONIC)
    )
    assert calls.slept_s() == 4.0


def test_a_thread_lowers_its_priority_and_never_raises_it(either):
    def work():
        for nice in (19, 3):
            calls.be_nice(nice)
            seen.append(os.getpriority(os.PRIO_PROCESS, 0))

    seen = []
    (thread := threading.Thread(target=work)).start()
    thread.join()
    assert seen == [19, 19]


def test_a_family_includes_grandchildren(either):
    command = ["sh", "-c", "exec 3<&0; cat <&3 & echo $!; wait"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        grandchild = int(child.stdout.readline())
        assert list(readings.family(child.pid)) == [child.pid, grandchild]
        assert readings.is_alive(grandchild)
    assert not readings.is_alive(grandchild)


@pytest.mark.parametrize(("plugged", "expected"), [(None, False), (True, False), (False, True)])
def test_a_mac_is_on_battery_when_it_is_unplugged(macos, monkeypatch, plugged, expected):
    battery = None if plugged is None else SimpleNamespace(power_plugged=plugged)
    monkeypatch.setattr(psutil, "sensors_battery", lambda: battery)
    assert readings.on_battery() is expected


def test_open_files_are_raised_although_the_hard_limit_is_not_granted(monkeypatch):
    def setrlimit(kind, limits):
        if not 0 < limits[0] <= 24_576:
            raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    assert raise_descriptor_limit() == 10_240


def test_sockets_avoid_a_long_temporary_directory(monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", long := "/var/folders/" + "x" * 35)
    assert [temporary_root(40), temporary_root(70)] == [long, "/tmp"]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_on_a_mac_is_told_to_become_the_nodes_user(tmp_path, macos):
    assert calls.is_root()
    assert node_user(tmp_path) is None
    os.chown(tmp_path, 501, 20)
    with pytest.raises(PermissionRefusedError) as refused:
        node_user(tmp_path)
    assert "sudo -u '#501'" in refused.value.hint


@pytest.mark.process
@pytest.mark.guard
@pytest.mark.parametrize(
    "before",
    ["pass", "os.kill(g := tethered_group(), 9); os.waitid(os.P_PID, g, os.WEXITED | os.WNOWAIT)"],
)
def test_a_child_ends_with_its_killed_parent_although_a_fork_lives(before):
    code = f"""
import os, subprocess, sys
from murmura.swarm.runtime.system.tether import tethered_group
{before}
child = subprocess.Popen(["sleep", "600"], process_group=tethered_group())
if os.fork():
    print(child.pid, flush=True)
sys.stdin.read()
"""
    with python(code, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        child = int(parent.stdout.readline())
        assert readings.is_alive(child)
        parent.kill()
        deadline_s = time.monotonic() + PATIENCE_S
        while readings.is_alive(child):
            assert time.monotonic() < deadline_s
            time.sleep(0.01)


def test_ending_the_tether_kills_the_children_and_leaves_no_zombie():
    code = """
import os, subprocess
from murmura.swarm.runtime.system.tether import end_tethered, tethered_group
child = subprocess.Popen(["sleep", "600"], process_group=tethered_group())
end_tethered()
print(child.wait())
try:
    os.wait()
except ChildProcessError:
    print("no children")
"""
    assert python(code, stdout=subprocess.PIPE).communicate()[0] == "-9\nno children\n"


@pytest.mark.process
@pytest.mark.guard
@pytest.mark.parametrize(("simulated", "ending"), [(False, 1), (True, -signal.SIGKILL)])
def test_a_process_cannot_keep_more_memory_than_its_cap(simulated, ending):
    code = f"""
import time
from murmura.swarm.runtime.system.memory_cap import cap_memory
cap_memory(200 << 20)
small = b"x" * (50 << 20)
time.sleep(0.2)
print("within", flush=True)
large = b"x" * (300 << 20)
time.sleep({PATIENCE_S})
"""
    child = python(code, simulated=simulated, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    out, errors = child.communicate()
    assert (out, child.returncode, "MemoryError" in errors) == ("within\n", ending, not simulated)
