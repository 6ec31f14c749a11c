"""Finds the programs to which a node yields its machine. Torch-free; all functions may block."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import PureWindowsPath
from typing import Final

import psutil

from murmura.node.machine.host.gpu_memory import known_uuids
from murmura.node.machine.host.gpus import nvidia_smi
from murmura.swarm.runtime.hosting.device_names import device_names
from murmura.swarm.runtime.system.readings import family

_GPU: Final = re.compile(r"^GPU [0-9A-Fa-f]+:.*$", re.MULTILINE)
_PROCESS: Final = re.compile(r"^\s*Process ID\s*: (\d{1,9})\s*$", re.MULTILINE)
_MEMORY: Final = re.compile(r"^\s*Used GPU Memory\s*: (\d{1,9}) MiB", re.MULTILINE)


def running_program(names: Sequence[str]) -> str:
    """Return one of these programs that is running outside this node, or an empty string."""
    wanted = {_plain(name): name for name in names}
    ours = set(family(os.getpid()))
    for process in psutil.process_iter(["name"]) if wanted else ():
        if process.pid not in ours and (name := wanted.get(_plain(process.info["name"] or ""))):
            return name
    return ""


def others_gpu_mb(device: str) -> int | None:
    """Return the most memory that other programs hold on one of this node's GPUs; None if unknown."""
    if "cpu" in device_names(device):
        return 0
    before = set(family(os.getpid()))
    gpus = _listings(device)
    listed = {int(pid) for gpu in gpus for pid in _PROCESS.findall(gpu)}
    # In a container, this node's own processes may be listed with the host's IDs.
    local = listed if are_others_hidden() else set(psutil.pids())
    others = local - before - set(family(os.getpid()))
    return max((sum(_held_mb(gpu, others)) for gpu in gpus), default=None)


def are_others_hidden() -> bool:
    """Tell whether only this user's processes are visible, as with `ProtectProc=invisible`."""
    return 1 not in psutil.pids()


def _listings(device: str) -> list[str]:
    """CUDA numbers the cards by their speed, and nvidia-smi by their slot."""
    names = device_names(device)
    if not all(name.startswith("cuda") for name in names):
        return _query()
    if gpus := [gpu for uuid in known_uuids(device) for gpu in _query(f"--id=GPU-{uuid}")]:
        return gpus
    if "CUDA_VISIBLE_DEVICES" in os.environ:
        return _query()
    used = {int(name.partition(":")[2] or 0) for name in names}
    return [gpu for index, gpu in enumerate(_query()) if index in used]


def _query(*selection: str) -> list[str]:
    return _GPU.split(nvidia_smi("--query", "--display=PIDS", *selection))[1:]


def _held_mb(listing: str, pids: Collection[int]) -> Iterator[int]:
    pieces = _PROCESS.split(listing)
    for pid, details in zip(pieces[1::2], pieces[2::2], strict=True):
        if int(pid) in pids and (memory := _MEMORY.search(details)):
            yield int(memory[1])


def _plain(name: str) -> str:
    return PureWindowsPath(name.strip()).name.casefold().removesuffix(".exe")
