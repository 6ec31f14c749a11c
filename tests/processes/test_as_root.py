"""Root controls a node of another user, in the layout that systemd gives a dynamic user."""

import json
import os
import shutil
import socket
import subprocess
import tempfile
from pathlib import Path

import pytest

from murmura.node import exit_codes
from murmura.node.machine.control.local import LOOPBACK, MURMURA
from murmura.node.machine.host.identity import Identity
from testkit.node.short_runs import write_run
from testkit.patience import PATIENCE_S, until

USER, OTHER = 61234, 61235
_MOUNTS = (
    "mkdir -p open/state && mount --bind private/state open/state && mount --rbind open private"
    ' && mount -t tmpfs tmpfs root && exec "$@"'
)
SANDBOX = "unshare", "-m", "sh", "-c", _MOUNTS, "sh"
"""As in the unit, the node can reach its state directory, and cannot see root's home."""


def can_switch_users():
    tools = os.geteuid() == 0 and shutil.which("setpriv") and shutil.which("unshare")
    return tools and not subprocess.run(["unshare", "-m", "true"], check=False).returncode


pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not can_switch_users(), reason="needs root, setpriv and mount namespaces"),
]


def as_user(uid):
    """The capability lets the user read an installation in root's home."""
    caps = "--inh-caps", "+dac_read_search", "--ambient-caps", "+dac_read_search"
    return "setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", *caps


class Machine:
    def __init__(self, top):
        self.top, self.home = top, top / "root"
        self.state, self.runtime = top / "state", top / "run"
        top.chmod(0o755)
        for folder in (self.home, top / "private", top / "private" / "state", self.runtime):
            folder.mkdir(mode=0o700)
        self.state.symlink_to("private/state")
        for folder in (self.state, self.runtime):
            os.chown(folder, USER, USER)
        self.environ = {"PATH": os.environ["PATH"], "MURMURA_NOTICES": "off"}
        self.environ |= {"HOME": str(self.home), "PYTHONDONTWRITEBYTECODE": "1"}
        self.places = "--state-dir", str(self.state), "--runtime-dir", str(self.runtime)

    def run(self, *words, user=(), places=None):
        command = [*user, *MURMURA, *map(str, words), *(self.places if places is None else places)]
        return subprocess.run(
            command,
            env=self.environ,
            cwd=self.home,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )

    def ok(self, *words, **options):
        done = self.run(*words, **options)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def is_finished_at(self, step):
        status = json.loads(self.run("status", "--json").stdout or "{}")
        section = status.get("services", {}).get("collective", {})
        return section.get("finished") and section["step"] == step

    def foreign_files(self):
        files = (*self.state.resolve().rglob("*"), *self.runtime.rglob("*"))
        return [path for path in files if path.lstat().st_uid != USER]


@pytest.fixture
def machine():
    with tempfile.TemporaryDirectory(prefix="murmura-") as top:
        yield Machine(Path(top).resolve())


def test_root_uses_every_command_and_leaves_only_the_users_files(machine):
    top, home = machine.top, machine.home
    (settings := home / ".config" / "murmura").mkdir(parents=True)
    (settings / "config.toml").write_text("threads = 1\n")
    write_run(top, "collective")
    owner = machine.ok("owner", "--backup", "root.key", places=()).strip()
    with (top / "run.toml").open("a") as file:
        file.write(f'\n[security]\nowner_key = "{owner}"\n')
    command = [*SANDBOX, *as_user(USER), *MURMURA, "run", "--run", top / "run.toml", *LOOPBACK]
    environ = machine.environ | {"HOME": str(machine.state)}
    with subprocess.Popen([*command, *machine.places], env=environ, cwd=top) as node:
        try:
            until(lambda: machine.is_finished_at(13))
            refused = machine.run("status", user=as_user(OTHER))
            assert refused.returncode == exit_codes.NO_PERMISSION
            assert "belongs to another user" in refused.stderr
            machine.ok("ban", Identity(bytes(32)).peer_id)
            assert json.loads(machine.ok("export", "live", "--json"))["path"] == str(home / "live")
            machine.ok("amend", "--steps", "+2")  # with root's own key
            until(lambda: machine.is_finished_at(15))
            assert "PROBLEM state" not in machine.run("doctor").stdout
            machine.ok("stop")
        finally:
            node.terminate()
    machine.ok("amend", "--steps", "+2", "--key", "root.key")
    machine.ok("owner", "--restore", "root.key", "--backup", "again.key")
    machine.ok("checkpoints", "verify")
    machine.ok("checkpoints", "export", "stored")
    machine.ok("export", machine.state / "inside")
    assert machine.run("export", "root.key").returncode == exit_codes.CONFIG
    machine.ok("bench", top / "run.toml", "--seconds", "1")
    assert (home / "again.key").read_bytes() == (home / "root.key").read_bytes()
    for name in ("live", "live.contributions.json", "stored"):
        assert (home / name).stat().st_uid == 0
    assert machine.foreign_files() == []
    assert not list(machine.state.glob("export-*"))


def test_the_users_links_do_not_lend_it_roots_rights(machine):
    secret = machine.top / "secret.key"
    Identity.create(secret)
    (machine.state / "owner.key").symlink_to(secret)
    assert "Permission denied" in machine.run("owner").stderr
    (link := machine.state / "out").symlink_to(machine.home)
    os.lchown(link, USER, USER)
    for done in (machine.run("export", link), machine.run("owner", places=("--state-dir", link))):
        assert done.returncode == exit_codes.NO_PERMISSION
        assert "symbolic link of another user" in done.stderr
    assert not list(machine.home.iterdir())


def test_root_is_not_sent_to_another_users_socket(machine):
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(str(machine.home / "sock"))
        other.listen()
        (machine.state / "socket").write_text(str(machine.home / "sock"))
        assert "does not run as the node's user" in machine.run("stop").stderr
        with other.accept()[0] as connection:
            assert connection.recv(1) == b""
