"""What `murmura doctor` says of GPUs."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

import pytest

from murmura.node.commands.doctor.finding import Finding
from murmura.node.commands.doctor.gpu import HINT, NOT_FOUND, device_choice, find_gpus, verify_gpus
from testkit.node.doctor.drivers import CUDA, driver
from testkit.node.host.machines import machine_with

ROCM = "__version__ = '2.13.0'\ncuda: Optional[str] = None\nhip: Optional[str] = '6.4'\n"
CPU = "__version__ = '2.13.0+cpu'\ncuda: Optional[str] = None\nhip: Optional[str] = None\n"


@pytest.fixture(autouse=True)
def _no_gpu(tmp_path, monkeypatch):
    machine_with(tmp_path, monkeypatch)


def test_a_machine_without_one_is_fine(tmp_path: Path) -> None:
    finding = find_gpus(tmp_path / "none", CPU)
    assert finding.ok
    assert finding.detail.startswith("none")


@pytest.mark.parametrize("version", [CUDA, ROCM])
def test_each_is_named(tmp_path: Path, version: str) -> None:
    found = find_gpus(driver(tmp_path, "NVIDIA H200", "NVIDIA RTX 3060"), version).detail
    assert found.startswith("NVIDIA H200, NVIDIA RTX 3060; used for training")


def test_torch_for_the_processor_alone_is_named(tmp_path: Path) -> None:
    finding = find_gpus(driver(tmp_path, "NVIDIA RTX 3060"), CPU)
    assert finding.ok
    assert "NVIDIA RTX 3060, not used" in finding.detail


def test_nothing_is_started_without_a_usable_gpu(tmp_path: Path) -> None:
    assert verify_gpus(tmp_path, CUDA, command=["false"]) == []
    assert verify_gpus(driver(tmp_path, "NVIDIA H200"), CPU, command=["false"]) == []


@pytest.mark.parametrize(
    ("command", "timeout_s", "message"),
    [
        (["false"], 60, "crashed: exit status 1"),
        (["true"], 60, "no result"),
        (["sleep", "60"], 0.1, "did not finish"),
    ],
)
def test_a_check_that_crashes_or_hangs_is_reported(
    tmp_path: Path, command: list[str], timeout_s: float, message: str
) -> None:
    (finding,) = verify_gpus(
        driver(tmp_path, "NVIDIA H200"), CUDA, command=command, timeout_s=timeout_s
    )
    assert not finding.ok
    assert message in finding.detail


@pytest.mark.parametrize(
    ("setting", "ok", "detail"),
    [
        ("auto", True, "cuda:0; `murmura run --device all` would also use cuda:2"),
        ("cuda:1", False, "missing or not working: cuda:1"),
        ("cpu,cpu", True, "cpu, cpu"),
        ("all", True, "cuda:0, cuda:2"),
        ("cuda,cuda:2", True, "cuda:0, cuda:2"),
        ("cuda:0,cuda:1,cuda:3", False, "missing or not working: cuda:1, cuda:3"),
    ],
)
def test_the_chosen_devices_are_compared_with_those_that_work(setting, ok, detail):
    checked = [Finding("gpu check", index != 1, "") for index in range(3)]
    (finding,) = device_choice(setting, checked)
    assert (finding.ok, finding.detail) == (ok, detail)


@pytest.mark.parametrize(
    ("file", "listed", "version", "ok", "hint"),
    [
        ("dev/dxg", "GTX 1080, 6.1, 560.94", CUDA, False, "whl/cu126"),
        ("dev/dxg", "", CUDA, True, "if AMD's ROCm supports it"),
        ("dev/kfd", "", CUDA, True, "whl/rocm"),
        ("dev/kfd", "", ROCM, False, HINT),
    ],
)
def test_wsl_and_rocm_are_checked(tmp_path, monkeypatch, file, listed, version, ok, hint):
    machine_with(tmp_path, monkeypatch, file, listed=listed)
    assert "if it passes the check" in find_gpus(torch_version=version).detail
    assert "pip install" in find_gpus(torch_version=CPU).hint
    answer = json.dumps([asdict(Finding("gpu check", False, NOT_FOUND, HINT))])
    (finding,) = verify_gpus(torch_version=version, command=["echo", answer])
    assert finding.ok == ok
    assert hint in finding.hint
    assert device_choice("all", [finding])[0].detail == "cpu"
