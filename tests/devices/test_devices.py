"""Device code on the simulated accelerator (`simulated.py`), which changes torch for the whole process."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from murmura.node.commands.doctor.gpu import verify_gpus
from testkit.node.doctor.drivers import CUDA, driver
from testkit.node.processes import REPOSITORY, daemons
from testkit.patience import PATIENCE_S
from tests.devices.runs import TABLES, start, until, write_run

CASES = sorted(Path(__file__).parent.glob("cases_*.py"))


@pytest.mark.slow
@pytest.mark.guard
def test_every_mode_on_a_simulated_gpu():
    assert CASES
    done = run_cases("not slow", *CASES)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    "file",
    [file for file in CASES if re.search("slow|sampled", file.read_text())],
    ids=lambda file: file.stem,
)
def test_the_slow_cases_on_a_simulated_gpu(file):
    done = run_cases("slow", file)
    assert done.returncode in (0, pytest.ExitCode.NO_TESTS_COLLECTED), done.stdout + done.stderr


def run_cases(marks, *cases):
    options = "-q", "-m", marks, "--tb=short", "-p", "no:cacheprovider"
    return subprocess.run(
        [sys.executable, "-m", "pytest", *options, *cases],
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
        timeout=5 * PATIENCE_S,
        check=False,
    )


@pytest.mark.process
@pytest.mark.parametrize("factor", [1, 2])
def test_doctor_checks_the_gpu_in_a_child_process(tmp_path, monkeypatch, factor):
    monkeypatch.chdir(REPOSITORY)
    code = (
        f"from tests.devices.card import state; state.product_factor = {factor}\n"
        "from murmura.node.commands.doctor.gpu_check import main; main()\n"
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


@pytest.mark.process
@pytest.mark.parametrize("mode", TABLES)
def test_a_daemon_resumes_on_its_gpu_after_a_lasting_fault(tmp_path, mode):
    def section(status, name=mode):
        return status["services"].get(name, {})

    def stored_step():
        newest = {"outer": 0} if mode == "collective" else {}
        for each in node.json("checkpoints", "list")["checkpoints"]:
            if not each["part"].startswith("expert"):
                newest[each["part"]] = max(each["step"], newest.get(each["part"], 0))
        return min(newest.values(), default=0)

    run_file = write_run(tmp_path, mode, steps=100_000, layers=1)
    flags = "--run", str(run_file), "--checkpoint-every-steps", "1"
    with daemons() as started:
        node = start(started, tmp_path / "node", "tests.devices.launcher", *flags)
        until(node, lambda _: stored_step() >= 5)
        (tmp_path / "node/fault").touch()
        until(node, lambda status: section(status, "gpu").get("node_restarts"))
        first = section(until(node, lambda status: section(status).get("step")))["step"]
        status = until(node, lambda status: section(status)["step"] > first + 2)
        assert first >= 5
        assert (section(status)["device"], status["healthy"]) == ("card:0", True)
        assert "restarting the node: card:0 cannot compute" in node.log.read_text()
        assert node.stop() == 0


@pytest.mark.slow
@pytest.mark.skipif(torch.accelerator.is_available(), reason="this machine has a GPU")
@pytest.mark.parametrize("has_gpu", [False, pytest.param(True, marks=pytest.mark.long)])
def test_the_suite_for_real_gpus_runs_or_says_that_there_is_none(has_gpu):
    code = "from tests.devices.simulated import state; state.capability = 8, 0; " * has_gpu
    done = subprocess.run(
        [sys.executable, "-c", f"{code}import tests.devices.__main__", "-m", "not slow"],
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
        timeout=5 * PATIENCE_S,
        check=False,
    )
    assert done.returncode == (not has_gpu), done.stdout + done.stderr
    assert " passed" in done.stdout if has_gpu else "finds no GPU" in done.stderr
