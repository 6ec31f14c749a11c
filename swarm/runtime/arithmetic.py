"""Rates a device, so that members can compare their speeds before they train."""

from __future__ import annotations

from typing import Final

import torch

from murmura.swarm.runtime.hosting.device import find_device, precision
from murmura.swarm.runtime.measuring import rate

_RATING_S: Final = 0.5


def matmul_flops(wanted: str) -> float:
    """Return the FLOP/s of large products. Raises DeviceError."""
    device = torch.device(find_device(wanted))
    size = 1024 if device.type == "cpu" else 4096
    matrix = torch.ones(size, size, device=device)
    with precision(device):
        # Reading an element waits for the device.
        return 2 * size**3 * rate(lambda: (matrix @ matrix)[0, 0].item(), _RATING_S)
