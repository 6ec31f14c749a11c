"""Device code on the simulated accelerator (`card.py`), which changes torch for the whole process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from murmura.node.doctor.gpu import verify_gpus
from tests.devices.runs import start, until, write_run
from tests.node.doctor.test_gpu import CUDA, driver
from tests.node.processes import REPOSITORY, daemons
from tests.patience import PATIENCE_S


@pytest.mark.parametrize("marks", ["not slow", pytest.param("slow", marks=pytest.mark.slow)])
def test_every_mode_on_a_simulated_gpu(marks):
    cases = sorted(Path(__file__).parent.glob("cases_*.py"))
    assert cases
    options = "-q", "-m", marks, "--tb=short", "-p", "no:cacheprovider"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *cases],
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
        timeout=5 * PATIENCE_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.process
@pytest.mark.parametrize("factor", [1, 2])
def test_doctor_checks_the_gpu_in_a_child_process(tmp_path, monkeypatch, factor):
    monkeypatch.chdir(REPOSITORY)
    code = (
        f"from tests.devices.card import state; state.product_factor = {factor}\n"
        "from murmura.node.doctor.gpu_check import main; main()\n"
        # The simulated device's autograd thread may abort the interpreter's cleanup.
        "import os, sys; sys.stdout.flush(); os._exit(0)"
    )
    (finding,) = verify_gpus(driver(tmp_path, "card"), CUDA, command=(sys.executable, "-c", code))
    assert finding.ok == (factor == 1)
    assert ("matches the CPU" if finding.ok else "wrong results") in finding.detail


@pytest.mark.process
def test_daemons_on_a_gpu_and_a_cpu_reach_one_model_and_resume_it(tmp_path):
    def launch(name, *flags):
        return start(started, tmp_path / name, "tests.devices.launcher", *flags)

    def exported(node, name):
        until(node, lambda status: status["services"].get("collective", {}).get("finished"))
        assert node.command("export", str(tmp_path / f"{name}.safetensors")).returncode == 0
        return load_file(tmp_path / f"{name}.safetensors")

    run_file = str(write_run(tmp_path, "collective", peers=2, steps=4))
    with daemons() as started:
        gpu = launch("gpu", "--run", run_file)
        text = str(tmp_path / "text.txt")
        cpu = launch(
            "cpu", "--join", gpu.ask("invite")["invite"], "--device", "cpu", "--data", text
        )
        expected = exported(cpu, "cpu")
        torch.testing.assert_close(exported(gpu, "gpu"), expected, rtol=0, atol=0)
        assert "computing on card:0" in gpu.log.read_text()
        assert [cpu.stop(), gpu.stop()] == [0, 0]
        resumed = launch("gpu", "--run", run_file)
        torch.testing.assert_close(exported(resumed, "resumed"), expected, rtol=0, atol=0)
