"""Which GPUs are here, and whether torch was installed for them. Loads no torch: that takes seconds."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path
from typing import Final

from murmura.node.doctor.finding import Finding

_DRIVER: Final = Path("/proc/driver/nvidia/gpus")
_MODEL: Final = re.compile(r"^Model:\s*(\S.*)$", re.MULTILINE)
_BUILT_FOR: Final = re.compile(r"^(cuda|hip)\b.*=\s*['\"]", re.MULTILINE)


def find_gpus(driver: Path = _DRIVER, torch_version: str | None = None) -> Finding:
    """Name what NVIDIA's driver finds. None of it keeps a node from working.

    Args:
      torch_version: the text of torch's `version.py`; None reads that of the torch that is installed.
    """
    found = [name for path in sorted(driver.glob("*/information")) if (name := _model(path))]
    if not found:
        return Finding("gpu", True, "none; training uses the CPU")
    names = ", ".join(found)
    version = _torch_version() if torch_version is None else torch_version
    if version and not _BUILT_FOR.search(version):
        line = "see pytorch.org to install a CUDA build"
        return Finding("gpu", True, f"{names}, not used: this PyTorch build is CPU-only; {line}")
    return Finding("gpu", True, f"{names}; used for training, except in moe mode")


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
