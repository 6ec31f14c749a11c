"""Compares each GPU with the CPU. Runs in a child process of `murmura doctor`, because a GPU can hang or crash it."""

from __future__ import annotations

import dataclasses
import json
import os
import shutil
import sys
import sysconfig
from pathlib import Path

from murmura.node.commands.doctor.finding import Finding
from murmura.node.commands.doctor.gpu import HINT, NOT_FOUND
from murmura.swarm.runtime.hosting.device import check_device, describe_device, gpu_named, gpus
from murmura.swarm.runtime.hosting.device_names import MPS
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.runtime.hosting.memory import is_device_full


def check_gpus(*names: str) -> list[Finding]:
    """Return one finding per named GPU, or else per CUDA device."""
    missing = Finding("gpu check", False, NOT_FOUND, HINT)
    return [_check(device) for device in names or gpus()] or [missing]


def _check(name: str) -> Finding:
    try:
        error = check_device(device := gpu_named(name))
    except DeviceError as failure:
        is_full = is_device_full(failure.__cause__ or failure)
        hint = "stop the other programs that use it" if is_full else HINT
        return Finding("gpu check", False, str(failure), hint)
    detail = f"{describe_device(device)} matches the CPU (relative error {error:.1e})"
    if name != MPS and not _can_compile():
        detail += "; `torch.compile` is faster in long runs, but needs gcc and python3-dev"
    return Finding("gpu check", True, detail)


def _can_compile() -> bool:
    """Triton builds a Python extension."""
    has_headers = Path(sysconfig.get_path("include"), "Python.h").exists()
    return has_headers and any(map(shutil.which, (os.environ.get("CC", "gcc"), "clang")))


def main() -> None:
    """Print the findings as one line of JSON."""
    findings = check_gpus(*sys.argv[1:])
    sys.stdout.write(json.dumps([dataclasses.asdict(found) for found in findings]) + "\n")


if __name__ == "__main__":
    main()
