"""Finding GPUs without torch, and the remedy for one that torch cannot use."""

import re

import pytest
import torch

from murmura.node.machine.host.gpus import CUDA_BUILDS, TORCH, Gpu, installed_gpus, remedy
from testkit.node.host.machines import machine_with
from testkit.node.processes import REPOSITORY


@pytest.mark.parametrize(
    ("file", "listed", "build", "expected"),
    [
        ("dev/nvidiactl", "Tesla V100, 7.0, 580.65.06", "cu130", "+cu126 --index-url"),
        ("dev/nvidiactl", "RTX 3090, 8.6, 550.54", "cu130", "+cu126"),
        ("dev/nvidiactl", "RTX 3090, 8.6, 580.1\nTesla P40, 6.1, 580.1", "cpu", "+cu126"),
        ("dev/nvidiactl", "RTX 5090, 12.0, 570.86", "cu130", "from version 570 to 580"),
        ("dev/nvidiactl", "RTX 5090, 12.0, 580.65", "cu126", "+cu130"),
        ("dev/nvidiactl", "Tesla P40, 6.1, 515.1", "cu130", "to 525 or later, and run"),
        ("dev/nvidiactl", "Tesla K80, 3.7, 470.1", "cu130", "no published build"),
        ("dev/nvidiactl", "Failed to initialize NVML", "cu130", "for a card older than"),
        ("dev/dxg", "RTX 3060, 8.6, 581.15", "cpu", "+cu130"),
        ("dev/dxg", "RTX 3060, 8.6, 581.15", "cu130", ""),
        ("dev/nvidiactl", "Tesla T4, 7.5, 550.54", "cu128", ""),
        ("dev/nvidiactl", "RTX 5090, 12.0, 570.86", "cu128", ""),
        ("dev/nvidiactl", "Tesla P40, 6.1, 550.54", "cu128", "+cu126"),
        ("dev/nvidiactl", "Tesla T4, 7.5, 550.54", "cu132", "+cu126"),
        ("dev/kfd", "", "cu130", "+rocm"),
        ("dev/kfd", "", "rocm", ""),
    ],
)
def test_the_remedy_fits_the_card_and_its_driver(
    tmp_path, monkeypatch, file, listed, build, expected
):
    machine_with(tmp_path, monkeypatch, file, listed=listed)
    found = remedy(installed_gpus(), build)
    assert expected in found
    assert bool(found) == bool(expected)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert "unset CUDA_VISIBLE_DEVICES" in remedy(installed_gpus(), build)


def test_a_card_without_a_driver_is_found_on_the_bus(tmp_path, monkeypatch):
    slot = "sys/bus/pci/devices/0000:01:00.0"
    machine_with(tmp_path, monkeypatch, f"{slot}/vendor")
    (tmp_path / slot / "vendor").write_text("0x10de\n")
    assert installed_gpus() == []
    (tmp_path / slot / "class").write_text("0x030200\n")
    assert "install NVIDIA's driver" in remedy(installed_gpus(), "cu130")


def test_the_drivers_files_stand_in_for_its_program(tmp_path, monkeypatch):
    machine_with(tmp_path, monkeypatch, listing := "proc/driver/nvidia/gpus/0/information")
    (tmp_path / listing).write_text("Model: \t\t Tesla T4\n")
    version = "NVRM version: NVIDIA UNIX x86_64 Kernel Module  535.104.05  Sat Aug 19"
    (tmp_path / "proc/driver/nvidia/version").write_text(version)
    assert installed_gpus() == [Gpu("Tesla T4", "nvidia", driver=535)]


def test_the_builds_are_those_of_the_tested_torch():
    assert f"\ntorch=={TORCH}\n" in (REPOSITORY / "constraints.txt").read_text()
    installs = re.findall(r"pip install (torch\S*|\")", (REPOSITORY / "README.md").read_text())
    assert set(installs) == {f"torch=={TORCH}"}
    if torch.__version__.partition("+")[0] != TORCH:
        pytest.skip("another release of torch has other builds")
    for name, (_, supported) in CUDA_BUILDS.items():
        built = torch.cuda.PYTORCH_RELEASES_CODE_CC[f"{name[2:4]}.{name[4:]}"]["x86_64"]
        assert supported == range(min(built), max(built) + 10)
