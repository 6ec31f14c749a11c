"""The command of the launchd agent, with a script in the place of the node."""

import plistlib
import subprocess
import time

import pytest

from murmura.node.machine.host.config import NodeConfig
from testkit.node.processes import REPOSITORY
from testkit.patience import PATIENCE_S

AGENT = plistlib.loads((REPOSITORY / "deploy/launchd/org.murmura.node.plist").read_bytes())


def launch(home, script):
    (program := home / "murmura/.venv/bin/murmura").parent.mkdir(parents=True)
    program.write_text(f"#!/bin/sh\n{script}")
    program.chmod(0o700)
    return subprocess.Popen(AGENT["ProgramArguments"], env={"HOME": home, "PATH": "/bin:/usr/bin"})


@pytest.mark.parametrize(("code", "restarted"), [(0, False), (1, True), (75, True), (78, False)])
def test_a_node_is_restarted_unless_it_needs_an_operator(tmp_path, code, restarted):
    assert AGENT["KeepAlive"] == {"SuccessfulExit": False}
    assert bool(launch(tmp_path, f'echo "$@" >&2; exit {code}').wait(PATIENCE_S)) == restarted
    assert (tmp_path / "Library/Logs/murmura.log").read_text() == "run\n"


def test_a_stop_waits_for_the_drain(tmp_path):
    assert AGENT["ExitTimeOut"] > NodeConfig().drain_s
    script = "trap 'sleep 0.1; echo drained; exit' TERM; sleep 0.1; echo ready; while sleep 0.02; do :; done"
    agent, log = launch(tmp_path, script), tmp_path / "Library/Logs/murmura.log"
    deadline_s = time.monotonic() + PATIENCE_S
    while not (log.exists() and log.read_text()):
        assert time.monotonic() < deadline_s
        time.sleep(0.01)
    agent.terminate()
    agent.wait(PATIENCE_S)
    assert log.read_text() == "ready\ndrained\n"
