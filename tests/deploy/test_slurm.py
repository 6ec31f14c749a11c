"""The batch script, with stand-ins for `srun` and for the signal before the time limit."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import psutil
import pytest

from murmura.node import exit_codes
from testkit.journeys.pages import commands
from testkit.node.processes import REPOSITORY, murmura
from testkit.patience import PATIENCE_S
from tests.deploy.loopback import end_soon, install, machine_environment, training, until

pytestmark = pytest.mark.process

SCRIPT = REPOSITORY / "deploy" / "slurm" / "train.sbatch"
MEMBERS = 2


class Cluster:
    def __init__(self, home):
        self.home = home
        self.log = home / "slurm.out"
        self._environment = machine_environment(home) | {
            "SLURM_JOB_NUM_NODES": str(MEMBERS),
            "SLURM_CPUS_PER_TASK": "1",
            "SLURMD_NODENAME": "localhost",
        }
        install(home / "bin", "srun", sys.executable, "-P", Path(__file__).with_name("srun.py"))

    @contextmanager
    def job(self, *arguments):
        with self.log.open("wb") as log:
            script = subprocess.Popen(
                ["bash", SCRIPT, *arguments],
                cwd=self.home,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield script
        finally:
            with suppress(ProcessLookupError):
                os.killpg(script.pid, signal.SIGKILL)
            script.wait()

    def training(self, member):
        state = self.home / "murmura-state" / str(member)
        shown = murmura("status", "--json", "--state-dir", str(state), home=self.home)
        return training(json.loads(shown.stdout))


def signal_steps(script):
    """As `--signal` does: every process of the steps, but neither the script nor `srun`."""
    (name,) = re.findall(r"(?m)^#SBATCH --signal=(\w+)@", SCRIPT.read_text())
    processes = []
    for srun in psutil.Process(script.pid).children():
        with suppress(psutil.NoSuchProcess):
            processes += srun.children(recursive=True)
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(signal.Signals[f"SIG{name}"])


def test_the_manual_submits_the_quick_start():
    (line,) = commands("deploy/README.md", "Slurm")
    _, _, script, *arguments = shlex.split(line)
    assert REPOSITORY / script == SCRIPT
    assert arguments == shlex.split(commands("README.md", "Quick start")[1])[2:]


def test_a_job_saves_at_its_time_limit_and_the_next_one_finishes(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("s"))
    (cluster.home / "text.txt").write_text("The apples are ripe, and geese fly south.\n" * 500)
    arguments = ("text.txt", "--members", "2", "--context", "16", "--batch", "4", "-o", "model/")
    endless = (*arguments, "--tokens", "100M")

    def step_beyond(step):
        assert script.poll() is None, cluster.log.read_text()
        steps = [cluster.training(member).get("step") or 0 for member in range(MEMBERS)]
        return min(steps) > step and min(steps)

    with cluster.job(*endless) as script:
        step = until(lambda: step_beyond(0))
        signal_steps(script)
        assert script.wait(PATIENCE_S) == exit_codes.FAILED
    assert not (cluster.home / "model" / "model.safetensors").exists()

    with cluster.job(*endless) as script:  # at other ports
        step = until(lambda: step_beyond(step))
        assert len(re.findall("Resuming", cluster.log.read_text())) == MEMBERS
        state = str(cluster.home / "murmura-state" / "0")
        end_soon(
            step, partial(murmura, "amend", "--state-dir", state, "--steps", home=cluster.home)
        )
        assert script.wait(2 * PATIENCE_S) == 0, cluster.log.read_text()
    assert (cluster.home / "model" / "model.safetensors").exists()
    assert "murmura1" not in cluster.log.read_text()


def test_a_job_whose_first_node_fails_ends_with_its_exit_code(tmp_path):
    with Cluster(tmp_path).job("./missing.txt") as script:
        assert script.wait(PATIENCE_S) == exit_codes.CONFIG
