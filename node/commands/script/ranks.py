"""Finds the processes of `torch.distributed` that train a model together."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from typing import Any, Final, cast

import torch
import torch.distributed as dist

from murmura.node.errors import ConfigError
from murmura.swarm.training.script.tensors import is_sharded

SUPPORTED: Final = "use DDP or FSDP2 (`fully_shard`), with an optimizer of torch.optim"
_WRAPPERS: Final = {"DistributedDataParallel": "DDP", "FullyShardedDataParallel": "FSDP1"}
"""By class name, so that FSDP is not imported."""


def shared_group(optimizer: torch.optim.Optimizer) -> dist.ProcessGroup | None:
    """Return the ranks that share the optimizer's parameters, if any. Raises ConfigError."""
    kinds = {group: kind for kind, group in _groups(optimizer)}
    if "FSDP1" in kinds.values():
        raise ConfigError("this model is sharded by FSDP1, which is not supported", SUPPORTED)
    if len(kinds) > 1:
        raise ConfigError("this model's parameters are in several process groups", SUPPORTED)
    group, kind = next(iter(kinds.items()), (None, ""))
    if group is None or (kind == "DDP" and group.size() == 1):
        return None
    return group


def check_single_rank(optimizer: torch.optim.Optimizer, hint: str = "") -> None:
    """Raise ConfigError if other ranks share the optimizer's parameters."""
    for kind, group in _groups(optimizer):
        if group.size() > 1:
            raise ConfigError(
                f"this model is trained by {group.size()} ranks with {kind}",
                hint or "call murmura.attach on every rank, in place of murmura.Optimizer",
            )


def watch_ranks(
    optimizer: torch.optim.Optimizer, hint: str = ""
) -> torch.utils.hooks.RemovableHandle:
    """Repeat the check before the first step, because a script may wrap its model after attaching."""
    is_checked = False

    def check(*_: Any) -> None:
        nonlocal is_checked
        if not is_checked:
            check_single_rank(optimizer, hint)
            is_checked = True

    return optimizer.register_step_pre_hook(check)


def _groups(optimizer: torch.optim.Optimizer) -> Iterator[tuple[str, dist.ProcessGroup]]:
    """Yield each group of ranks that holds some of the parameters, with its kind.

    Trainer and Accelerate hide their wrapper, and a model has no reference to it. So this searches
    all objects.
    """
    if not (dist.is_available() and dist.is_initialized()):
        return
    trained = {id(p): p for group in optimizer.param_groups for p in group["params"]}
    for mesh in {p.device_mesh for p in trained.values() if is_sharded(p)}:
        yield "FSDP2", _group_of(mesh)
    gc.collect()  # a discarded wrapper must not count on some ranks only
    for found in gc.get_objects():
        if not issubclass(type(found), torch.nn.Module):  # `isinstance` would wake lazy proxies
            continue
        for base in type(found).__mro__:
            if base.__name__ in _WRAPPERS and any(id(p) in trained for p in found.parameters()):
                yield _WRAPPERS[base.__name__], found.process_group


def _group_of(mesh: Any) -> dist.ProcessGroup:
    if mesh.ndim > 1 and mesh.mesh.flatten().tolist() != list(range(dist.get_world_size())):
        raise ConfigError("a mesh of several dimensions must have all ranks, in order", SUPPORTED)
    return cast("dist.ProcessGroup", mesh.get_group() if mesh.ndim == 1 else dist.group.WORLD)
