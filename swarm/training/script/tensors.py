"""Whole values of a script's tensors, whether one process holds them or several ranks do."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn

from murmura.swarm.runtime.hosting.torch_state import fresh_state

FSDP_MODULE: Final = "FSDPModule"
"""The base class that `fully_shard` adds. Known by name, so that FSDP is not imported."""


def is_sharded(tensor: Tensor) -> bool:
    return hasattr(tensor, "device_mesh")


def fsdp_modules(model: nn.Module) -> list[Any]:
    return [m for m in model.modules() if FSDP_MODULE in {b.__name__ for b in type(m).__mro__}]


class LocalTensors:
    """The tensors of a model that no other process shares."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer

    def read(self, tensor: Tensor) -> Tensor | None:
        """Return all of a tensor's values; None if the other ranks are not there to supply them."""
        return tensor.detach()

    @torch.no_grad()
    def write(self, tensor: Tensor, values: Tensor) -> None:
        """An unchanged tensor is skipped, to keep its precision."""
        if not _equal(tensor, values):
            tensor.copy_(values)

    def reset_optimizer(self) -> None:
        self._optimizer.state = fresh_state(self._optimizer)

    def settle(self) -> None:
        """Make the model's parameters the ones that the optimizer trains."""


class SharedTensors(LocalTensors):
    """The tensors of a model that DDP replicates or FSDP2 shards. One at a time is whole in memory.

    Args:
      together: on rank 0, has all ranks call `perform` with its arguments. Returns the result of
        that call, or None without making it if the other ranks are not waiting.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: nn.Module,
        group: dist.ProcessGroup,
        together: Callable[[str, int, Tensor | None], Tensor | None],
    ) -> None:
        super().__init__(optimizer)
        self._group = group
        self._together = together
        self._sharded = fsdp_modules(model)
        self.settle()
        self._tensors = [*model.parameters(), *model.buffers()]
        self._indices = {tensor: index for index, tensor in enumerate(self._tensors)}

    def read(self, tensor: Tensor) -> Tensor | None:
        if not is_sharded(tensor):
            return tensor.detach()
        return self._together("gather", self._indices[tensor], None)

    def write(self, tensor: Tensor, values: Tensor) -> None:
        if is_sharded(tensor) or not _equal(tensor, values):
            self._together("scatter", self._indices[tensor], values)

    def reset_optimizer(self) -> None:
        self._together("reset", 0, None)

    def settle(self) -> None:
        """After a pass without a backward pass, FSDP2 keeps a gathered copy, which a write would miss."""
        for module in self._sharded:
            module.reshard()

    @torch.no_grad()
    def perform(self, operation: str, index: int, values: Tensor | None) -> Tensor | None:
        """Do this rank's part of an operation. Only rank 0 has `values`."""
        tensor: Any = self._tensors[index]
        if operation == "gather":  # the shards may be offloaded to the host
            whole: Tensor = tensor.detach().to(tensor.device_mesh.device_type).full_tensor()
            return whole
        if operation == "reset":
            super().reset_optimizer()
        elif is_sharded(tensor):
            _scatter(tensor, values)
        else:
            if values is not None:
                tensor.copy_(values)
            dist.broadcast(tensor.detach(), group=self._group, group_src=0)
        return None


def _scatter(tensor: Any, values: Tensor | None) -> None:
    from torch.distributed.tensor import distribute_tensor

    mesh = tensor.device_mesh
    whole = torch.empty(tensor.shape, dtype=tensor.dtype, device=mesh.device_type)
    if values is not None:
        whole.copy_(values)
    tensor.to_local().copy_(distribute_tensor(whole, mesh, tensor.placements).to_local())


def _equal(tensor: Tensor, values: Tensor) -> bool:
    return torch.equal(tensor.detach().to(values.device, values.dtype), values)
