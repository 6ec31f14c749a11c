"""Finds the programs to which a node yields its machine. Torch-free; all functions may block."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import PureWindowsPath
from typing import Final

import psutil

from murmura.node.machine.host.gpus import nvidia_smi
from murmura.swarm.hosting.device_names import device_names
from murmura.swarm.system.readings import family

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
    names = device_names(device)
    if "cpu" in names:
        return 0
    before = set(family(os.getpid()))
    gpus = _GPU.split(nvidia_smi("--query", "--display=PIDS"))[1:]
    if all(name.startswith("cuda") for name in names) and "CUDA_VISIBLE_DEVICES" not in os.environ:
        used = {int(name.partition(":")[2] or 0) for name in names}
        gpus = [gpu for index, gpu in enumerate(gpus) if index in used]
    # In a container, this node's own processes may be listed with the host's IDs.
    others = set(psutil.pids()) - before - set(family(os.getpid()))
    return max((sum(_held_mb(gpu, others)) for gpu in gpus), default=None)


def _held_mb(listing: str, pids: Collection[int]) -> Iterator[int]:
    pieces = _PROCESS.split(listing)
    for pid, details in zip(pieces[1::2], pieces[2::2], strict=True):
        if int(pid) in pids and (memory := _MEMORY.search(details)):
            yield int(memory[1])


def _plain(name: str) -> str:
    return PureWindowsPath(name.strip()).name.casefold().removesuffix(".exe")
