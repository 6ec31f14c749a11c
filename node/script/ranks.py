"""Refuses a model that several processes of `torch.distributed` train together.

Each rank would take outer steps at its own time, so the ranks would diverge or wait for each other.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from typing import Any, Final

import torch
import torch.distributed as dist

from murmura.node.errors import ConfigError

_WRAPPERS: Final = {"DistributedDataParallel": "DDP", "FullyShardedDataParallel": "FSDP"}
"""By class name, so that FSDP is not imported."""


def check_single_rank(optimizer: torch.optim.Optimizer) -> None:
    """Raise ConfigError if other ranks share the optimizer's parameters."""
    if not (dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1):
        return
    for kind, ranks in _groups(optimizer):
        if ranks > 1:
            raise ConfigError(
                f"this model is trained by {ranks} ranks with {kind}, which is not supported",
                "start one process per device without DDP or FSDP; each joins as a separate peer",
            )


def watch_ranks(optimizer: torch.optim.Optimizer) -> torch.utils.hooks.RemovableHandle:
    """Repeat the check before the first step, because a script may wrap its model after attaching."""
    is_checked = False

    def check(*_: Any) -> None:
        nonlocal is_checked
        if not is_checked:
            check_single_rank(optimizer)
            is_checked = True

    return optimizer.register_step_pre_hook(check)


def _groups(optimizer: torch.optim.Optimizer) -> Iterator[tuple[str, int]]:
    """Yield the kind and size of each group of ranks that holds some of the parameters.

    Trainer and Accelerate hide their wrapper, and a model has no reference to it. So this searches
    all objects.
    """
    trained = {id(p): p for group in optimizer.param_groups for p in group["params"]}
    for parameter in trained.values():
        if hasattr(parameter, "device_mesh"):
            yield "FSDP", parameter.device_mesh.size()
    for found in gc.get_objects():
        if not issubclass(type(found), torch.nn.Module):  # `isinstance` would wake lazy proxies
            continue
        for base in type(found).__mro__:
            if base.__name__ in _WRAPPERS and any(id(p) in trained for p in found.parameters()):
                yield _WRAPPERS[base.__name__], found.process_group.size()
