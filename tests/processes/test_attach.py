"""`murmura.attach` in programs of their own, which end as people's do: without a word, or by Ctrl-C."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from testkit.node.processes import environment
from testkit.patience import PATIENCE_S

pytestmark = pytest.mark.process

SCRIPT = """
import sys, torch, murmura
invite, seed = sys.argv[1], int(sys.argv[2])
torch.manual_seed(seed)
model = torch.nn.Linear(3, 2)
sgd = torch.optim.SGD(model.parameters(), lr=0.1)
strategy = None if invite else murmura.DiLoCo(local_steps=5, peers_to_start=2)
swarm = murmura.attach(
    sgd, invite, model=model, strategy=strategy, steps=20, listen=("/ip4/127.0.0.1/tcp/0",)
)
while not swarm.finished:
    sgd.zero_grad()
    (model(torch.randn(8, 3)) - seed).square().mean().backward()
    sgd.step()
print("ends with", model.weight.tolist())
"""


def start(home: Path, invite: str, seed: int) -> subprocess.Popen[str]:
    home.mkdir()
    # A test run in the background of a shell inherits an ignored SIGINT.
    return subprocess.Popen(
        ["env", "--default-signal=INT", sys.executable, "-u", "-c", SCRIPT, invite, str(seed)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=os.environ | environment(home) | {"OMP_NUM_THREADS": "1"},
    )


def invite_of(script: subprocess.Popen[str]) -> str:
    assert script.stdout is not None
    found = re.search(r"murmura1\w+", script.stdout.readline())
    assert found is not None, script.communicate(timeout=PATIENCE_S)
    return found.group()


def test_two_programs_end_with_one_model_and_leave_by_themselves(tmp_path: Path) -> None:
    scripts = [start(tmp_path / "a", "", 1)]
    try:
        scripts.append(start(tmp_path / "b", invite_of(scripts[0]), 2))
        ends = [script.communicate(timeout=PATIENCE_S) for script in scripts]
        assert [script.returncode for script in scripts] == [0, 0], ends
        first, second = (re.findall(r"ends with .*", out) for out, _ in ends)
        assert first == second != []
    finally:
        for script in scripts:
            with script:  # closes its pipes
                script.kill()


def test_ctrl_c_ends_a_script_that_waits_for_friends(tmp_path: Path) -> None:
    script = start(tmp_path / "a", "", 1)
    try:
        invite_of(script)
        script.send_signal(signal.SIGINT)
        _, errors = script.communicate(
            timeout=PATIENCE_S
        )  # until its children have closed the pipes, too
        assert errors.rstrip().endswith("KeyboardInterrupt")
    finally:
        with script:
            script.kill()
