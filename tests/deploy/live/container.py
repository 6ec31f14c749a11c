"""A process of the image, isolated as by a container runtime, but without cgroups or seccomp.

It is PID 1, has a read-only root, no capabilities, and its own address on a bridge.
"""

import itertools
import os
import shlex
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.deploy.live.tools import attempt, background, run, until

GATEWAY = "10.88.0.1"
_BRIDGE = "pods"
_HOSTS = itertools.count(2)


@contextmanager
def bridge():
    run("ip", "link", "add", _BRIDGE, "type", "bridge")
    try:
        run("ip", "address", "add", f"{GATEWAY}/24", "dev", _BRIDGE)
        run("ip", "link", "set", _BRIDGE, "up")
        yield
    finally:
        run("ip", "link", "delete", _BRIDGE)


class Container:
    """`mounts` are tuples of a source, its path in the container and whether it is read-only."""

    def __init__(self, image, log, *, arguments, environment, user, mounts):
        self.log = log
        self._stack = ExitStack()
        uid, gid = user
        # Runtimes take HOME from the image's passwd file.
        accounts = [
            line.split(":") for line in (image.root / "etc/passwd").read_text().splitlines()
        ]
        home = next((fields[5] for fields in accounts if fields[2] == str(uid)), "/")
        variables = {"HOME": home, "MURMURA_NOTICES": "off"} | image.environment | environment
        self._as_user = (
            "/usr/bin/setpriv", f"--reuid={uid}", f"--regid={gid}", "--clear-groups", "--no-new-privs",
            "--bounding-set=-all", "env", "-i", *(f"{k}={v}" for k, v in variables.items()),
        )  # fmt: skip
        network = self._connect()
        command = (
            "chroot",
            str(image.root),
            *self._as_user,
            *image.config["Entrypoint"],
            *arguments,
        )
        script = f"{_mounting(image.root, mounts)}\nexec {shlex.join(command)}"
        isolated = ("nsenter", network, "unshare", "--mount", "--pid", "--ipc", "--fork")
        self._parent = self._stack.enter_context(background(log, *isolated, "sh", "-ec", script))
        children = Path(f"/proc/{self._parent.pid}/task/{self._parent.pid}/children")
        self._pid = int(until(children.read_text, every_s=0.01))

    def _connect(self):
        host = next(_HOSTS)
        self.address = f"10.88.0.{host}"
        holder = self._stack.enter_context(background(self.log, "unshare", "--net", "sleep", "inf"))
        namespace = f"/proc/{holder.pid}/ns/net"
        until(lambda: os.readlink(namespace) != os.readlink("/proc/self/ns/net"), every_s=0.01)
        outside = f"link add pod{host} up master {_BRIDGE} type veth peer eth0 netns {holder.pid}"
        run("ip", *outside.split())
        inside = f"link set lo up\nlink set eth0 up\naddress add {self.address}/24 dev eth0\n"
        inside += f"route add default via {GATEWAY}\n"
        run("nsenter", f"--net={namespace}", "ip", "-batch", "-", input=inside)
        return f"--net={namespace}"

    @property
    def exit_code(self):
        return self._parent.poll()

    def execute(self, *command):
        entering = ("nsenter", "-t", self._pid, "--mount", "--pid", "--net", "--root", "--wd")
        return attempt(*entering, *self._as_user, *command)

    def stop(self, number, grace_s):
        """Send the signal, and return the exit code, or None if it had to be killed."""
        try:
            if self.exit_code is None:
                os.kill(self._pid, number)
            return self._parent.wait(grace_s)
        except subprocess.TimeoutExpired:
            os.kill(self._pid, 9)
            return None
        finally:
            self._stack.close()


def _mounting(root, mounts):
    lines = [
        f"mount -o bind,ro {root} {root}",
        f"mount -t proc proc {root}/proc",
        f"mount -t sysfs -o ro sysfs {root}/sys",
        f"mount -t tmpfs -o mode=755 tmpfs {root}/dev",
        f"cp -a /dev/null /dev/zero /dev/random /dev/urandom {root}/dev",
        f"ln -s /proc/self/fd {root}/dev/fd",
        f"mkdir {root}/dev/shm",
        f"mount -t tmpfs -o size=64m tmpfs {root}/dev/shm",
    ]
    for source, path, read_only in mounts:
        target = root / path.lstrip("/")
        target.mkdir(exist_ok=True) if source.is_dir() else target.touch()
        lines.append(f"mount -o bind{',ro' * read_only} {source} {target}")
    return "\n".join(lines)
