"""The collectives among a learner and its workers: NCCL on GPUs, or gloo through the host.

The ranks meet through a file and connect over loopback, so no other machine can reach them.
"""

from __future__ import annotations

import datetime as dt
import os
import socket
import threading
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor

_TIMEOUT: Final = dt.timedelta(minutes=5)
"""A last resort. Ranks enter a collective together, and the learner notices a failure sooner."""
_ABORT_S: Final = 10.0


def has_nccl(device: torch.device) -> bool:
    return device.type == "cuda" and dist.is_nccl_available()


class Group:
    """A process group of its own, which leaves torch's default group alone. Every call blocks."""

    def __init__(
        self, folder: Path, rank: int, size: int, device: torch.device, *, nccl: bool = True
    ) -> None:
        loopback = socket.if_indextoname(1)
        os.environ.update(GLOO_SOCKET_IFNAME=loopback, NCCL_SOCKET_IFNAME=loopback)
        os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "2"  # an error must not end the process
        store = dist.FileStore(str(folder / "store"), size)  # type: ignore[attr-defined]
        self._is_nccl = nccl and has_nccl(device)
        self._device = device if self._is_nccl else torch.device("cpu")
        self._rank = rank
        backend: Any = dist.ProcessGroupNCCL if self._is_nccl else dist.ProcessGroupGloo
        self._group = backend(store, rank, size, _TIMEOUT)

    def connect(self) -> None:
        """NCCL connects at the first use of each kind of collective, and may hang there."""
        self.broadcast(vector := torch.zeros(1, device=self._device))
        self.reduce(vector)

    @torch.no_grad()
    def broadcast(self, vector: Tensor) -> None:
        """Copy rank 0's vector into those of the other ranks."""
        staged = vector.detach().to(self._device)
        self._finish(self._group.broadcast(staged, 0))
        if self._rank and staged.device != vector.device:
            vector.copy_(staged)

    @torch.no_grad()
    def reduce(self, vector: Tensor) -> None:
        """Add the other ranks' vectors to rank 0's. Theirs become undefined."""
        staged = vector.detach().to(self._device)
        self._finish(self._group.reduce(staged, 0))
        if not self._rank and staged.device != vector.device:
            vector.copy_(staged)

    def abort(self) -> None:
        """End a collective whose other ranks are gone. Gloo does so by itself."""
        if self._is_nccl:  # while it connects, aborting may hang too
            aborting = threading.Thread(target=self._group.abort, name="abort", daemon=True)
            aborting.start()
            aborting.join(_ABORT_S)

    def _finish(self, work: Any) -> None:
        work.wait()
        if self._device.type == "cuda":  # there, `wait` only orders the streams
            torch.cuda.synchronize(self._device)
