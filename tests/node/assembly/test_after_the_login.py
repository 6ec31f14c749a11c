"""A daemon that goes on when the login that started it has ended, and is found from the next one."""

from __future__ import annotations

import json
import os
import pty
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

import pytest

from murmura.node import exit_codes
from murmura.node.machine.control.local import LOOPBACK
from testkit.node.processes import Daemon, daemons, environment, murmura, write_run_file
from testkit.patience import PATIENCE_S

pytestmark = pytest.mark.process

NOHUP = (
    *(sys.executable, "-P", "-c"),
    "import signal; signal.signal(signal.SIGHUP, signal.SIG_IGN); from murmura.node.commands.cli import main; main()",
)


@pytest.fixture
def home() -> Iterator[Path]:
    """A short path, as people have: in a deep one sockets have no room, and go to the runtime folder after all."""
    with tempfile.TemporaryDirectory(prefix="mu") as name:
        yield Path(name)


@pytest.fixture
def started() -> Iterator[list[Daemon]]:
    with daemons() as collected:
        yield collected


def test_a_daemon_outlives_its_login_and_is_found_from_the_next(
    home: Path, started: list[Daemon]
) -> None:
    """Its terminal, its working folder and its runtime folder go with the login; another one may have none of them."""
    session = home / "session"
    session.mkdir(mode=0o700)
    write_run_file(session)
    ours, theirs = pty.openpty()
    node = subprocess.Popen(
        [*NOHUP, "run", "--run", "run.toml", *LOOPBACK],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        start_new_session=True,
        cwd=session,
        env={**environment(home), "XDG_RUNTIME_DIR": str(session)},
    )
    try:
        os.close(theirs)
        with os.fdopen(ours, errors="replace") as terminal:
            shown = list(takewhile(lambda line: "Ctrl-C" not in line, terminal))
        log_file = Path(shown[0].removeprefix("log file: ").strip())
        assert "ready: " in log_file.read_text()
        assert not any(" INFO " in line for line in shown)
        shutil.rmtree(session)

        invite = murmura("invite", home=home).stdout.strip()
        guest = Daemon(home / "guest", "--join", invite)
        started.append(guest)
        guest.wait_ready()
        guest.wait_until(lambda s: s["network"]["peers"] == 1 and s["run"]["name"])
        found = json.loads(murmura("status", "--json", home=home).stdout)
        assert found["node"]["pid"] == node.pid
        assert found["network"]["transport"]["restarts"] == 0
        # The process is replaced by one that rests: started again, with the same words, after all that is gone.
        assert murmura("pause", home=home).returncode == exit_codes.OK
        found = json.loads(murmura("status", "--json", home=home).stdout)
        assert (found["life"]["state"], found["node"]["pid"]) == ("paused", node.pid)
        assert murmura("drain", home=home).returncode == exit_codes.OK
        assert node.wait(PATIENCE_S) == exit_codes.OK
    finally:
        node.kill()
        node.wait()


def test_a_daemon_with_a_runtime_folder_of_its_own_is_found_by_its_state_folder(
    tmp_path: Path, started: list[Daemon]
) -> None:
    """A variable of the login that started it is not there in the next."""
    elsewhere = tmp_path / "elsewhere"
    run_file = str(write_run_file(tmp_path))
    daemon = Daemon(tmp_path / "node", "--run", run_file, "--runtime-dir", str(elsewhere))
    started.append(daemon)
    daemon.wait_ready()
    state = ("--state-dir", str(tmp_path / "node"))
    found = json.loads(murmura("status", "--json", *state, home=tmp_path).stdout)
    assert found["node"]["pid"] == daemon.process.pid
    assert murmura("drain", *state, home=tmp_path).returncode == exit_codes.OK
    assert daemon.process.wait(PATIENCE_S) == exit_codes.OK
    assert murmura("status", *state, home=tmp_path).returncode == exit_codes.NOT_RUNNING
