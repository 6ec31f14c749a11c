"""Detects GPUs and whether the installed torch supports them, without the slow torch import."""

from __future__ import annotations

import importlib.util
import json
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from murmura.node.doctor.finding import Finding
from murmura.swarm.hosting.device_names import ALL, MPS, device_names, names_several

_DRIVER: Final = Path("/proc/driver/nvidia/gpus")
_MODEL: Final = re.compile(r"^Model:\s*(\S.*)$", re.MULTILINE)
_BUILT_FOR: Final = re.compile(r"^(cuda|hip)\b.*=\s*['\"]", re.MULTILINE)
_CHECK: Final = (sys.executable, "-P", "-m", "murmura.node.doctor.gpu_check")
_CHECK_S: Final = 120.0
HINT: Final = "install a driver and a PyTorch build that support this GPU (see pytorch.org), or use `murmura run --device cpu`"


def find_gpus(driver: Path = _DRIVER, torch_version: str | None = None) -> Finding:
    """Report the GPUs that NVIDIA's driver finds. No finding here keeps a node from working.

    Args:
      torch_version: the text of torch's `version.py`; None reads the installed torch's.
    """
    found = [name for path in sorted(driver.glob("*/information")) if (name := _model(path))]
    if not found:
        return Finding("gpu", True, "none; training uses the CPU")
    names = ", ".join(found)
    version = _torch_version() if torch_version is None else torch_version
    if version and not _BUILT_FOR.search(version):
        line = "see pytorch.org to install a CUDA build"
        return Finding("gpu", True, f"{names}, not used: this PyTorch build is CPU-only; {line}")
    return Finding("gpu", True, f"{names}; used for training if it passes the check")


def verify_gpus(
    driver: Path = _DRIVER,
    torch_version: str | None = None,
    *,
    command: Sequence[str] = _CHECK,
    timeout_s: float = _CHECK_S,
) -> list[Finding]:
    """Compare each GPU's results with the CPU's. Starts nothing without a GPU, or with a CPU-only torch."""
    version = _torch_version() if torch_version is None else torch_version
    if not (any(driver.glob("*/information")) and _BUILT_FOR.search(version)):
        return []
    return _checked(command, timeout_s)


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
    working = [f"cuda:{index}" for index, finding in enumerate(checked) if finding.ok]
    if setting == "auto" and len(working) > 1:
        idle = ", ".join(working[1:])
        return [
            Finding(
                "devices", True, f"{working[0]}; `murmura run --device all` would also use {idle}"
            )
        ]
    if not names_several(setting):
        return []
    if set(device_names(setting)) == {"cpu"}:
        return [Finding("devices", True, ", ".join(device_names(setting)))]
    names = [f"cuda:{int(name.partition(':')[2] or 0)}" for name in device_names(setting)]
    if setting != ALL and (missing := [name for name in names if name not in working]):
        reason = f"missing or not working: {', '.join(missing)}"
        hint = "`murmura run --device all` uses the GPUs that work" if working else HINT
        return [Finding("devices", False, reason, hint)]
    return [Finding("devices", True, ", ".join(working if setting == ALL else names) or "cpu")]


def _model(path: Path) -> str:
    try:
        model = _MODEL.search(path.read_text("utf-8", "replace"))
    except OSError:
        return ""
    return model.group(1).strip() if model else ""


def _torch_version() -> str:
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        return ""
    try:
        return (Path(spec.origin).parent / "version.py").read_text("utf-8", "replace")
    except OSError:
        return ""
