"""Where a model computes: the processor, or a GPU that torch can use. Loads torch."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

import torch
from torch import nn

from murmura.swarm.hosting.errors import DeviceError


def find_device(wanted: str) -> str:
    """Return torch's name of the device that a volunteer wants: `auto`, `cpu`, `cuda` or `cuda:1`. Raises DeviceError."""
    if wanted == "cpu":
        return wanted
    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if wanted == "auto":
        return "cuda:0" if count else "cpu"
    index = int(wanted.partition(":")[2] or 0)
    if index < count:
        return f"cuda:{index}"
    found = f"only {', '.join(f'cuda:{i}' for i in range(count))}" if count else "no GPU"
    build = "" if torch.version.cuda or torch.version.hip else ": this build of it has none"
    raise DeviceError(f"torch finds {found} here, and --device asks for {wanted}{build}")


def describe_device(device: str) -> str:
    """Name a device for people."""
    if device == "cpu":
        return device
    found = torch.cuda.get_device_properties(device)
    return f"{device} ({found.name}, {found.total_memory / 2**30:.0f} GB)"


def room_for_more(device: str, room_bytes: int) -> int:
    """Return how much may be kept on a device to save work: of a GPU half of what is free, else what the volunteer gives."""
    return room_bytes if device == "cpu" else torch.cuda.mem_get_info(device)[0] // 2


def device_of(module: nn.Module) -> torch.device:
    """Return where a module computes."""
    return next(module.parameters()).device


def precision(device: torch.device) -> AbstractContextManager[object]:
    """Return the context for a forward pass: matrices are multiplied in bfloat16 where that is several times faster."""
    if device.type == "cuda" and torch.cuda.is_bf16_supported():
        return torch.autocast("cuda", torch.bfloat16)
    return nullcontext()
