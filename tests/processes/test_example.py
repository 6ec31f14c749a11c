"""Errors in scripts that use `murmura.Optimizer`, each in a process of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from testkit.node.processes import REPOSITORY
from testkit.patience import PATIENCE_S

pytestmark = pytest.mark.process


def test_a_script_that_raises_leaves_in_order_and_its_error_is_its_own(tmp_path: Path) -> None:
    code = (
        "import torch, murmura\n"
        "model = torch.nn.Linear(2, 1)\n"
        "sgd = torch.optim.SGD(model.parameters(), lr=0.1)\n"
        "with murmura.join(run=murmura.script_run('tiny', sgd), listen=('/ip4/127.0.0.1/tcp/0',)) as swarm:\n"
        "    optimizer = murmura.Optimizer(swarm, sgd)\n"
        "    raise KeyError('mine')\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        env={**os.environ, "HOME": str(tmp_path), "PYTHONPATH": str(REPOSITORY)},
        check=False,
    )
    assert done.returncode == 1
    assert done.stderr.rstrip().endswith("KeyError: 'mine'")


def test_another_model_is_refused_with_what_differs(tmp_path: Path) -> None:
    code = (
        "import torch, murmura\n"
        "sgd = torch.optim.SGD(torch.nn.Linear(2, 1).parameters(), lr=0.1)\n"
        "other = torch.optim.SGD(torch.nn.Linear(3, 1).parameters(), lr=0.1)\n"
        "with murmura.join(run=murmura.script_run('tiny', sgd), listen=('/ip4/127.0.0.1/tcp/0',)) as swarm:\n"
        "    try:\n"
        "        murmura.Optimizer(swarm, other)\n"
        "    except murmura.NodeError as error:\n"
        "        print(error)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        env={**os.environ, "HOME": str(tmp_path), "PYTHONPATH": str(REPOSITORY)},
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "uses another model: 3 parameters, this one has 4" in done.stdout
