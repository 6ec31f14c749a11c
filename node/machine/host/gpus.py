"""The GPUs that this machine has, whether or not torch can use them, and what would let it. Torch-free."""

from __future__ import annotations

import importlib.util
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

ROOT = Path("/")
TORCH: Final = "2.13.0"
"""The tested release, to which the following builds belong."""
CUDA_BUILDS: Final = {"cu130": (580, range(75, 130)), "cu126": (525, range(50, 100))}
"""The oldest driver of each, and its compute capabilities on x86-64. The first is the default."""
_ROCM_BUILD: Final = "rocm7.2"
_NVIDIA, _AMD, _WSL = _DRIVERS = ("dev/nvidiactl", "dev/kfd", "dev/dxg")
_WSL_LIBRARIES: Final = "usr/lib/wsl/lib"
_QUERY: Final = ("--query-gpu=name,compute_cap,driver_version", "--format=csv,noheader")
_QUERY_S: Final = 15.0
_ROW: Final = re.compile(r"^([^,\n]+), (\d{1,2})\.(\d), (\d{1,4})\.", re.MULTILINE)
_MODEL: Final = re.compile(r"^Model:\s*(\S.*)$", re.MULTILINE)
_DRIVER_VERSION: Final = re.compile(r" (\d{3,4})\.\d")
_BUILT_FOR: Final = re.compile(r"^(cuda|hip)\b.*=\s*['\"](\d+)\.(\d+)", re.MULTILINE)
_HIDING: Final = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


@dataclass(frozen=True, slots=True)
class Gpu:
    name: str
    vendor: Literal["nvidia", "amd"] | None
    """WSL passes on any display adapter, and does not say whose it is."""
    capability: int | None = None
    """75 stands for 7.5."""
    driver: int | None = None


def has_driver() -> bool:
    return any((ROOT / driver).exists() for driver in _DRIVERS)


def installed_gpus(listing: Path | None = None) -> list[Gpu]:
    """Return NVIDIA's GPUs, or else any other. May block for seconds.

    Args:
      listing: the directory in which NVIDIA's Linux driver lists them.
    """
    if found := _queried() or _listed(listing or ROOT / "proc/driver/nvidia/gpus"):
        return found
    is_wsl = (ROOT / _WSL).exists()
    has_library = is_wsl and (ROOT / _WSL_LIBRARIES / "libcuda.so.1").exists()
    if has_library or (ROOT / _NVIDIA).exists() or _is_nvidia_on_bus():
        return [Gpu("an NVIDIA GPU", "nvidia")]
    if (ROOT / _AMD).exists():
        return [Gpu("an AMD GPU", "amd")]
    return [Gpu("a display adapter under WSL", None)] if is_wsl else []


def torch_build(version: str | None = None) -> str:
    """Return `cpu`, `rocm` or a name such as `cu130`, from the text of torch's `version.py`."""
    if version is None:
        spec = importlib.util.find_spec("torch")
        version = _text(Path(spec.origin).with_name("version.py")) if spec and spec.origin else ""
    if not (found := _BUILT_FOR.search(version)):
        return "cpu"
    return "rocm" if found[1] == "hip" else f"cu{found[2]}{found[3]}"


def remedy(gpus: Sequence[Gpu], build: str) -> str:
    """Return what would let a build of torch use GPUs that it does not; empty if nothing is known."""
    if not gpus:
        return ""
    if hiding := [name for name in _HIDING if os.environ.get(name) in ("", "-1")]:
        return f"unset {hiding[0]}, which hides it"
    if gpus[0].vendor == "nvidia":
        if not (_is_accessible(_NVIDIA) or _is_accessible(_WSL)):
            return (
                "install NVIDIA's driver, or give this container or service access to it"
                " (`docker run --gpus all`, gpu.conf)"
            )
        return _cuda_remedy(gpus, build)
    if build != "rocm":
        return f"if AMD's ROCm supports it, {_install(_ROCM_BUILD)}"
    if gpus[0].vendor == "amd" and not _is_accessible(_AMD):
        return "add this user to the groups render and video"
    return ""


def _cuda_remedy(gpus: Sequence[Gpu], build: str) -> str:
    capabilities = [gpu.capability for gpu in gpus if gpu.capability]
    driver = gpus[0].driver
    builds = dict(CUDA_BUILDS)
    if build.startswith("cu") and build not in builds:
        builds[build] = _limits_of(int(build[2:]))
    fitting = {
        name: driver_min
        for name, (driver_min, supported) in builds.items()
        if all(capability in supported for capability in capabilities)
    }
    if not fitting or (platform.machine() == "aarch64" and min(capabilities, default=80) < 80):
        return f"no published build of PyTorch {TORCH} supports all GPUs of this machine"
    working = [name for name in fitting if driver is None or driver >= fitting[name]]
    if not working:
        name = build if build in fitting else next(iter(fitting))
        update = f"update NVIDIA's driver from version {driver} to {fitting[name]} or later"
        return update if name == build else f"{update}, and {_install(name)}"
    if build not in working:
        return _install(working[0])
    if not capabilities and builds[build] != CUDA_BUILDS["cu126"]:
        return f"for a card older than the RTX 20 or an older driver, {_install('cu126')}"
    return ""


def _limits_of(version: int) -> tuple[int, range]:
    """For another build: the driver follows CUDA's major version, and the cards changed with 12.8."""
    new, old = CUDA_BUILDS.values()
    return (new if version >= 130 else old)[0], (new if version >= 128 else old)[1]


def _install(build: str) -> str:
    """Without the build in the version, pip would keep the installed one."""
    index = f"https://download.pytorch.org/whl/{build}"
    python = shlex.quote(sys.executable)
    return f"run `{python} -m pip install torch=={TORCH}+{build} --index-url {index}`"


def nvidia_smi(*arguments: str) -> str:
    """Return that program's output; empty if it is missing or fails. May block for seconds.

    `nvidia-ml-py` would call the driver within the daemon, where a call to a hung GPU cannot be
    ended. A child process has a timeout, and loads the present library after a driver update.
    """
    path = os.pathsep.join([str(ROOT / _WSL_LIBRARIES), *os.get_exec_path()])
    if not (has_driver() and (program := shutil.which("nvidia-smi", path=path))):
        return ""
    try:
        done = subprocess.run(
            [program, *arguments],
            capture_output=True,
            errors="replace",
            timeout=_QUERY_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError):
        return ""
    return done.stdout


def _queried() -> list[Gpu]:
    return [
        Gpu(name, "nvidia", int(major + minor), int(driver))
        for name, major, minor, driver in _ROW.findall(nvidia_smi(*_QUERY))
    ]


def _listed(listing: Path) -> list[Gpu]:
    version = _DRIVER_VERSION.search(_text(listing.with_name("version")))
    driver = int(version[1]) if version else None
    models = (_MODEL.search(_text(path)) for path in sorted(listing.glob("*/information")))
    return [Gpu(model[1].strip(), "nvidia", driver=driver) for model in models if model]


def _is_nvidia_on_bus() -> bool:
    return any(
        _text(path / "vendor").startswith("0x10de") and _text(path / "class").startswith("0x03")
        for path in (ROOT / "sys/bus/pci/devices").glob("*")
    )


def _is_accessible(driver: str) -> bool:
    return os.access(ROOT / driver, os.R_OK | os.W_OK)


def _text(path: Path) -> str:
    try:
        return path.read_text("utf-8", "replace")
    except OSError:
        return ""
