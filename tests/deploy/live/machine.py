"""A Debian machine under qemu, with software emulation and no network device."""

import json
import shlex
import shutil
import socket
from contextlib import contextmanager
from pathlib import Path

from tests.deploy.live.tools import CACHE, TIMEOUT_S, background, copy_checkout, run

REPOSITORY_URL = "/srv/repository"


def make_root(root):
    """Copy the Debian root, and add this checkout as a repository and the programs of guest/."""
    run("cp", "-a", CACHE / "machine", root)
    repository = copy_checkout(root / REPOSITORY_URL.lstrip("/"))
    author = ("-c", "user.name=test", "-c", "user.email=test@example.org")
    for words in (["init", "-q"], ["add", "-A"], [*author, "commit", "-qm", "test"]):
        run("git", *words, cwd=repository)
    shutil.copytree(Path(__file__).with_name("guest"), root / "srv/guest")
    run("systemctl", "--root", root, "enable", "/srv/guest/agent.service")
    (root / "etc/hostname").write_text("guest\n")
    (root / "etc/hosts").write_text("127.0.0.1 localhost guest\n")
    (root / "wheels").mkdir()
    return root


def run_before_boot(root, script):
    """Run a script in the root at the host's speed. pip finds the downloaded wheels."""
    mounts = f"mount -o bind,ro {CACHE}/wheels {root}/wheels && mount -t proc proc {root}/proc"
    environment = "PATH=/usr/sbin:/usr/bin HOME=/root PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels"
    inside = f"chroot {root} env -i {environment} bash -ec {shlex.quote(script)}"
    return run("unshare", "--mount", "sh", "-c", f"{mounts} && {inside}")


class Machine:
    def __init__(self, port):
        self._port = port

    def _receive(self):
        line = self._port.readline()
        assert line, "the machine is off; see console.log"
        return json.loads(line)

    def wait_for_boot(self):
        assert self._receive() == "booted"

    def attempt(self, script):
        """Run a script as root, and return its exit code, standard output and standard error."""
        self._port.write(json.dumps(script) + "\n")
        self._port.flush()
        return self._receive()

    def run(self, script):
        code, output, errors = self.attempt(script)
        assert code == 0, f"{script}\n{output}\n{errors}"
        return output

    def write(self, path, text):
        self.run(f"mkdir -p {Path(path).parent}; printf %s {shlex.quote(text)} > {path}")

    def reboot(self):
        self.run("systemd-run --on-active=1 --timer-property=AccuracySec=1 systemctl reboot")
        self.wait_for_boot()


def pack(root):
    """Replace the root with a disk."""
    disk = root.with_name("disk.img")
    run("mkfs.ext4", "-q", "-d", root, disk, "8G")
    shutil.rmtree(root)
    return disk


@contextmanager
def boot(disk):
    """Boot from the disk, and delete it afterwards. Newer CPU models are slower to emulate."""
    directory = disk.parent
    (kernel,), (initrd,) = (
        CACHE.glob(f"machine/boot/{name}-*") for name in ("vmlinuz", "initrd.img")
    )
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT_S)
        qemu = (
            "qemu-system-x86_64", "-accel", "tcg", "-cpu", "Westmere", "-smp", 2, "-m", 4096,
            "-nodefaults", "-nic", "none", "-display", "none", "-kernel", kernel, "-initrd", initrd,
            "-append", "root=/dev/vda rw console=ttyS0 quiet mitigations=off",
            "-drive", f"file={disk},format=raw,if=virtio,cache=unsafe",
            "-serial", f"file:{directory}/console.log",
            "-serial", f"tcp:127.0.0.1:{server.getsockname()[1]}",
        )  # fmt: skip
        try:
            with background(directory / "qemu.log", *qemu), server.accept()[0] as connection:
                connection.settimeout(TIMEOUT_S)
                with connection.makefile("rw") as port:
                    machine = Machine(port)
                    machine.wait_for_boot()
                    yield machine
        finally:
            disk.unlink()
