"""Detects GPUs and whether the installed torch supports them, without the slow torch import."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from murmura.node.commands.doctor.finding import Finding
from murmura.node.machine.host.gpus import has_driver, installed_gpus, remedy, torch_build
from murmura.swarm.runtime.hosting.device_names import ALL, MPS, device_names, names_several

_CHECK: Final = (sys.executable, "-P", "-m", "murmura.node.commands.doctor.gpu_check")
_CHECK_S: Final = 120.0
NOT_FOUND: Final = "PyTorch finds no GPU; training uses the CPU"
HINT: Final = "install a driver and a PyTorch build that support this GPU (see pytorch.org), or use `murmura run --device cpu`"


def find_gpus(driver: Path | None = None, torch_version: str | None = None) -> Finding:
    """Report the machine's GPUs. No finding here keeps a node from working.

    Args:
      driver: the directory in which NVIDIA's Linux driver lists them.
      torch_version: the text of torch's `version.py`; None reads the installed torch's.
    """
    if not (found := installed_gpus(driver)):
        return Finding("gpu", True, "none; training uses the CPU")
    names = ", ".join(gpu.name for gpu in found)
    if (build := torch_build(torch_version)) == "cpu":
        detail = f"{names}, not used: this PyTorch build is CPU-only"
        return Finding("gpu", True, detail, remedy(found, build))
    return Finding("gpu", True, f"{names}; used for training if it passes the check")


def verify_gpus(
    driver: Path | None = None,
    torch_version: str | None = None,
    *,
    command: Sequence[str] = _CHECK,
    timeout_s: float = _CHECK_S,
) -> list[Finding]:
    """Compare each GPU's results with the CPU's. Starts nothing without a GPU, or with a CPU-only torch."""
    if (build := torch_build(torch_version)) == "cpu" or not (found := installed_gpus(driver)):
        return []
    hint = remedy(found, build) or HINT
    findings = [
        replace(each, hint=hint) if each.hint == HINT else each
        for each in _checked(command, timeout_s)
    ]
    # The graphics of a laptop's CPU, or a card without a driver, may never have been meant for this.
    is_expected = build == "rocm" or (
        found[0].vendor == "nvidia" and (found[0].driver or has_driver())
    )
    return [
        replace(each, ok=not is_expected) if each.detail == NOT_FOUND else each for each in findings
    ]


def verify_mps(*, command: Sequence[str] = _CHECK, timeout_s: float = _CHECK_S) -> list[Finding]:
    """Compare a Mac's GPU with the CPU."""
    return _checked([*command, MPS], timeout_s)


def _checked(command: Sequence[str], timeout_s: float) -> list[Finding]:
    try:
        done = subprocess.run(
            command, capture_output=True, errors="replace", timeout=timeout_s, check=True
        )
        return [Finding(**each) for each in json.loads(done.stdout.strip().rpartition("\n")[2])]
    except subprocess.TimeoutExpired:
        problem = f"did not finish within {timeout_s:g} s"
    except subprocess.CalledProcessError as error:
        last = error.stderr.strip().rpartition("\n")[2]
        problem = f"crashed: {last or f'exit status {error.returncode}'}"
    except (OSError, ValueError) as error:
        problem = f"gave no result: {error}"
    return [Finding("gpu check", False, f"the test computation {problem}", HINT)]


def device_choice(setting: str, checked: Sequence[Finding]) -> list[Finding]:
    """Compare the setting `device` with the GPUs that `verify_gpus` has checked, in their order."""
    working = [
        f"cuda:{index}"
        for index, finding in enumerate(checked)
        if finding.ok and finding.detail != NOT_FOUND
    ]
    if setting == "auto" and len(working) > 1:
        idle = ", ".join(working[1:])
        return [
            Finding(
                "devices", True, f"{working[0]}; `murmura run --device all` would also use {idle}"
            )
        ]
    if setting in ("auto", "cpu", MPS):
        return []
    if set(device_names(setting)) == {"cpu"}:
        return [Finding("devices", True, ", ".join(device_names(setting)))]
    names = [f"cuda:{int(name.partition(':')[2] or 0)}" for name in device_names(setting)]
    if setting != ALL and (missing := [name for name in names if name not in working]):
        reason = f"missing or not working: {', '.join(missing)}"
        hint = "`murmura run --device all` uses the GPUs that work" if working else HINT
        return [Finding("devices", False, reason, hint)]
    if not names_several(setting):
        return []
    return [Finding("devices", True, ", ".join(working if setting == ALL else names) or "cpu")]
