"""The memory that a run will take on this machine, known before anything is downloaded or loaded."""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.container import memory_limit_bytes
from murmura.node.machine.host.gpu_memory import device_count, gpu_memory_bytes, gpu_total_bytes
from murmura.node.modes import info_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.model_files.cache_folder import mapping
from murmura.swarm.inputs.models.footprint import GPU_SHARE
from murmura.swarm.inputs.models.residency import SLOTS
from murmura.swarm.mode_info import Forecast
from murmura.swarm.runtime.system.readings import available_memory_bytes, total_memory_bytes

PROGRAM_BYTES: Final = 500 << 20
"""The memory of a node with torch, p2pd and the DHT, before it has a model."""
_CHILDREN_BYTES: Final = 150 << 20
_SMALL_BYTES: Final = 128 << 20
"""A smaller part is never the reason that a node does not fit."""
USABLE_SHARE: Final = 0.85
"""The share of memory that a new run may use. The rest is for the system and other programs."""
_USABLE_GPU_SHARE: Final = 0.95
_GPU_CONTEXT_BYTES: Final = 512 << 20
"""Even an idle card loses some memory to the driver, a display and CUDA's context."""


@dataclass(frozen=True, slots=True)
class Memory:
    """Amounts of memory, available or needed. Without a GPU, `gpu_bytes` is 0."""

    host_bytes: int
    gpu_bytes: int = 0
    """Per GPU."""
    devices: int = 1

    def holds(self, need: Memory) -> bool:
        return need.host_bytes <= self.host_bytes and need.gpu_bytes <= self.gpu_bytes

    def __str__(self) -> str:
        host = _text_of(self.host_bytes)
        if not self.gpu_bytes:
            return host if self.devices == 1 else f"{host} for {self.devices} devices"
        gpus = "the GPU" if self.devices == 1 else f"each of {self.devices} GPUs"
        return f"{_text_of(self.gpu_bytes)} on {gpus} and {host} on the host"


def usable_memory(config: NodeConfig) -> Memory:
    """Return the memory that a run may plan to use here at once."""
    return local_memory(config, _smallest(int(USABLE_SHARE * total_memory_bytes()), config))


def idle_memory(config: NodeConfig) -> Memory:
    """Like `usable_memory`, once other programs have freed the GPU. A node waits for that."""
    memory = usable_memory(config)
    total = gpu_total_bytes(config.device)
    return replace(memory, gpu_bytes=idle_gpu_bytes(total)) if 0 < total < sys.maxsize else memory


def idle_gpu_bytes(total_bytes: int) -> int:
    """Return what a run may plan to use of a card of this size."""
    return max(1, int(_USABLE_GPU_SHARE * total_bytes) - _GPU_CONTEXT_BYTES)


def forecasts(spec: RunSpec) -> tuple[Forecast, ...]:
    """Return each model part's memory forecast; () if that would require building the model."""
    stored = replace(spec, model=model_kind(spec.model).as_stored())
    return info_of(spec.mode).forecast(stored)


def assigned(parts: Sequence[Forecast], memory: Sequence[Memory]) -> list[tuple[Forecast, Memory]]:
    """Pair each part with its machine. `memory` has a value for each part, or one for all."""
    return list(zip(parts, itertools.cycle(memory)))


def program_bytes(spec: RunSpec) -> int:
    return PROGRAM_BYTES + model_kind(spec.model).library_bytes


def least_need(spec: RunSpec, part: Forecast, memory: Memory) -> Memory:
    """Return the least memory in which a node can train this part. It streams only what it must."""
    return _need(spec, part, memory, part.activation_bytes_min)


def streams(spec: RunSpec, part: Forecast, memory: Memory) -> bool:
    """Tell whether a node with this memory would have to stream frozen layers of this part."""
    resident = _resident_need(spec, part, memory, part.activation_bytes_min)
    return bool(part.layers) and not (_is_small(part, memory) or memory.holds(resident))


def resident_layers_max(spec: RunSpec, config: NodeConfig) -> int | None:
    """Return how many layers of any part this node holds without streaming; None if none can stream."""
    memory = local_memory(config)

    def layers(part: Forecast) -> int:
        need = _resident_need(spec, part, memory, part.activation_bytes_min)
        left = memory.host_bytes - need.host_bytes
        if need.gpu_bytes:
            left = min(left, memory.gpu_bytes - need.gpu_bytes)
        return part.layers + left // part.layer_bytes

    parts = _held_parts(spec, config, memory)
    return min((layers(p) for p in parts if p.layers and not _is_small(p, memory)), default=None)


def mapping_layers(spec: RunSpec, config: NodeConfig) -> AbstractContextManager[None]:
    """Return the context in which a command loads a model that this machine may have to stream."""
    layers = max((part.layers for part in forecasts(spec)), default=0)
    return mapping(spec.model.folder, layers, resident_layers_max(spec, config))


def mapped_bytes(spec: RunSpec, memory: Memory) -> int:
    """Return the disk space for the smallest part's layers, if a node must stream every part."""
    sizes = (p.layers * p.layer_bytes * streams(spec, p, memory) for p in forecasts(spec))
    return min(sizes, default=0)


def peak(spec: RunSpec, part: Forecast, memory: Memory) -> Memory:
    """Return what a node will take. Activations use up to half of the RAM that is left, or most of a GPU."""
    state = _need(spec, part, memory, 0)
    left = (
        int(GPU_SHARE * (memory.gpu_bytes - state.gpu_bytes))
        if state.gpu_bytes
        else (memory.host_bytes - state.host_bytes) // state.devices // 2
    )
    most = max(part.activation_bytes_max, part.gpu_activation_bytes_max if state.gpu_bytes else 0)
    activations = max(part.activation_bytes_min, min(most, left))
    return _need(spec, part, memory, activations)


def _need(spec: RunSpec, part: Forecast, memory: Memory, activations: int) -> Memory:
    """A GPU's streamed layers must fit in the host's memory. A CPU reads its layers from the disk."""
    need = _resident_need(spec, part, memory, activations)
    if not streams(spec, part, memory):
        return need
    further = need.devices - 1  # their processes share the mapped files
    if not need.gpu_bytes:
        freed = need.devices * (part.layers - SLOTS) * part.layer_bytes
        loading = program_bytes(spec) + part.streaming_host_bytes
        return replace(need, host_bytes=max(loading, need.host_bytes - freed))
    least = _resident_need(spec, part, memory, part.activation_bytes_min)
    excess = math.ceil(max(0, least.gpu_bytes - memory.gpu_bytes) / part.layer_bytes)
    freed = min(excess, part.layers - SLOTS) * part.layer_bytes
    host = need.host_bytes - part.host_bytes - further * part.layers * part.layer_bytes
    host += part.streaming_host_bytes + freed + SLOTS * part.layer_bytes
    return Memory(host, need.gpu_bytes - freed, need.devices)


def _resident_need(spec: RunSpec, part: Forecast, memory: Memory, activations: int) -> Memory:
    """Each further device has a process, which loads the model on the host."""
    devices = memory.devices if part.worker_bytes else 1
    host = devices * program_bytes(spec) + (devices - 1) * part.worker_bytes
    if memory.gpu_bytes and part.device_bytes and not spec.security.verify:
        return Memory(host + part.host_bytes, part.device_bytes + activations, devices)
    return Memory(host + part.memory_bytes + devices * activations, devices=devices)


def describe_need(spec: RunSpec, part: Forecast, memory: Memory) -> str:
    need = least_need(spec, part, memory)
    if not streams(spec, part, memory):
        return f"needs at least {need} (available: {memory})"
    amount = f"{need}" if memory.holds(need) else f"at least {need}"
    return f"needs {amount}, streaming its frozen layers (available: {memory})"


def forecast_reports(spec: RunSpec, config: NodeConfig) -> list[dict[str, Any]]:
    """Return each part's forecast with its peak on this machine, as JSON data."""
    memory = local_memory(config, memory_free_bytes(config))
    return [asdict(p) | {"peak": asdict(peak(spec, p, memory))} for p in forecasts(spec)]


def forecast_lines(spec: RunSpec, config: NodeConfig) -> list[str]:
    """Say what each part takes, and what is free here."""
    memory = local_memory(config, memory_free_bytes(config))
    return [
        f"{part.name}: {part.parameters:,} parameters, {_text_of(part.memory_bytes)} with optimizer and gradient;"
        f" a node will take about {peak(spec, part, memory)} and {describe_need(spec, part, memory)}"
        for part in forecasts(spec)
    ]


def expected_peak(spec: RunSpec, config: NodeConfig) -> Memory | None:
    """Return what the largest part that fits here will take; None if that is unknown."""
    memory = local_memory(config)
    parts = _held_parts(spec, config, memory)
    return peak(spec, max(parts, key=_least_bytes), memory) if parts else None


def check_fits(spec: RunSpec, config: NodeConfig, *, spare_bytes: int | None = None) -> str:
    """Say what the run takes here. Raises ConfigError if this machine can hold no part of it.

    GPU memory that other programs hold is no reason to refuse; see `gpu_shortage`.

    Args:
      spare_bytes: of the host; None takes all memory that this node may ever have.
    """
    parts = _candidates(spec, config)
    memory = local_memory(config, spare_bytes)
    if not parts:
        _check_limit(spec, config)
        _check_batch(spec, config, memory)
        return "nothing to forecast"
    if not any(_fits(spec, part, memory) for part in parts):
        memory = replace(memory, gpu_bytes=max(memory.gpu_bytes, gpu_total_bytes(config.device)))
    part = min(parts, key=lambda part: (not _fits(spec, part, memory), _least_bytes(part)))
    if not _fits(spec, part, memory):
        raise ConfigError(
            f"{part.name} of run {spec.name} has {part.parameters:,} parameters and takes"
            f" {_text_of(part.memory_bytes)} with optimizer and gradient; with activations and the"
            f" program, a node {describe_need(spec, part, memory)}",
            _advice(spec, part, memory),
        )
    _check_limit(spec, config)
    _check_batch(spec, config, memory)
    return f"{part.name} {describe_need(spec, part, memory)}"


def least_limit_mb(spec: RunSpec, config: NodeConfig) -> int:
    """Return the need that `memory_max_mb` must cover; 0 for a helper, which loads no model."""
    if not (config.host or config.train):
        return 0
    memory = local_memory(config)
    needs = (least_need(spec, part, memory).host_bytes for part in _candidates(spec, config))
    return math.ceil(min(needs, default=program_bytes(spec)) / (1 << 20))


def _check_limit(spec: RunSpec, config: NodeConfig) -> None:
    """A small part is tried on any machine, but not at the price of the operator's own limit."""
    if config.memory_max_mb and config.memory_max_mb < (need := least_limit_mb(spec, config)):
        raise ConfigError(
            f"run {spec.name} needs at least {need:,} MB, and memory_max_mb is"
            f" {config.memory_max_mb:,}",
            f"allow more memory: `murmura run --memory-max-mb {need}`",
        )


def gpu_shortage(spec: RunSpec, config: NodeConfig) -> str:
    """Say what a node lacks only because other programs used its GPU at startup; usually nothing."""
    free = local_memory(config)
    parts = _parts_on_idle_gpu(spec, config)
    if not parts or fits_gpu(spec, config, free.gpu_bytes):
        return ""
    need = min(least_need(spec, part, replace(free, gpu_bytes=1)).gpu_bytes for part in parts)
    return f"other programs leave less than the {_text_of(need)} of GPU memory that the run needs"


def fits_gpu(spec: RunSpec, config: NodeConfig, gpu_bytes: int) -> bool:
    """Tell whether a node could train the run if it started with this much free GPU memory."""
    memory = replace(local_memory(config), gpu_bytes=gpu_bytes)
    parts = _parts_on_idle_gpu(spec, config) or _candidates(spec, config)
    return not parts or any(_fits(spec, part, memory) for part in parts)


def _parts_on_idle_gpu(spec: RunSpec, config: NodeConfig) -> list[Forecast]:
    """A node waits for other programs, rather than stream for good what its idle GPU would hold."""
    free = local_memory(config)
    idle = replace(free, gpu_bytes=max(free.gpu_bytes, gpu_total_bytes(config.device)))
    parts = _held_parts(spec, config, idle)
    return [part if streams(spec, part, idle) else part.resident() for part in parts]


def largest_need(spec: RunSpec, memory: Memory, parts: tuple[Forecast, ...] = ()) -> Memory | None:
    """Return the least memory in which a node can train any part; None if that is unknown."""
    needs = [least_need(spec, part, memory) for part in parts or forecasts(spec)]
    if not needs:
        return None
    host_bytes = max(n.host_bytes for n in needs)
    gpu_bytes = max(n.gpu_bytes for n in needs)
    return replace(needs[0], host_bytes=host_bytes, gpu_bytes=gpu_bytes)


def too_large_part(spec: RunSpec, config: NodeConfig) -> str:
    """Describe a part that this machine cannot hold; empty if it can hold each."""
    memory = local_memory(config)
    found = (part for part in forecasts(spec) if not _fits(spec, part, memory))
    return next((f"{part.name} {describe_need(spec, part, memory)}" for part in found), "")


def _check_batch(spec: RunSpec, config: NodeConfig, memory: Memory) -> None:
    """Raise ConfigError if this node is to train and cannot hold a step's data."""
    least = model_kind(spec.model).batch_bytes_min(spec.training.batch)
    need = max((part.trainer_bytes for part in forecasts(spec)), default=least)
    room = max(_SMALL_BYTES, memory.host_bytes - program_bytes(spec), memory.gpu_bytes)
    if config.train and need > room:
        raise ConfigError(
            f"a step of run {spec.name} with training.batch = {spec.training.batch:,} takes"
            f" {_text_of(need)} on a node that trains (available: {memory})",
            "create a run with a smaller batch or context, or join with `murmura run --no-train`",
        )


def _advice(spec: RunSpec, part: Forecast, memory: Memory) -> str:
    if memory.devices > 1 and _fits(spec, part, replace(memory, devices=1)):
        return "each device takes memory on the host: list fewer with `murmura run --device`"
    if _fits(spec, part, Memory(memory.host_bytes)):
        return "it fits without the GPU: `murmura run --device cpu`"
    advice = "allow more memory (`murmura run --memory-max-mb N`), or create a run that fits with `murmura new`"
    if part.stage is not None:
        advice += "; `murmura run --no-host` joins without holding a stage"
    return advice


def fitting_stages(spec: RunSpec, config: NodeConfig) -> tuple[int, ...]:
    """Return the pipeline stages that fit this node, largest first; () if that is unknown."""
    parts = _fitting(spec, forecasts(spec), local_memory(config))
    return tuple(
        p.stage for p in sorted(parts, key=_least_bytes, reverse=True) if p.stage is not None
    )


def can_hold(spec: RunSpec, config: NodeConfig) -> Callable[[Forecast], bool]:
    """Return a test of whether a new part may be planned for this node.

    Only a node that streams already may plan to, because its measured speed would not hold.
    """
    memory = usable_memory(config)
    may_stream = bool(mapped_bytes(spec, memory))
    return lambda part: (
        _fits(spec, part, memory) and (may_stream or not streams(spec, part, memory))
    )


def room_for_activations(spec: RunSpec, config: NodeConfig) -> int:
    """Return half of the host memory that the program and the largest possible part leave free."""
    memory = local_memory(config)
    parts = _held_parts(spec, config, memory)
    taken = max((_need(spec, p, memory, 0).host_bytes for p in parts), default=program_bytes(spec))
    return max(0, memory_free_bytes(config) - taken) // 2


def heap_target_bytes(spec: RunSpec, config: NodeConfig) -> int | None:
    """Return the size above which the daemon should trim its heap; None if the model is small."""
    memory = replace(local_memory(config, memory_free_bytes(config)), devices=1)
    parts = [part for part in _candidates(spec, config) if _least_bytes(part) >= _SMALL_BYTES]
    return min(
        (peak(spec, part, memory).host_bytes - _CHILDREN_BYTES for part in parts), default=None
    )


def _candidates(spec: RunSpec, config: NodeConfig) -> list[Forecast]:
    stage = None if spec.recut_hosts else config.stage
    return [part for part in forecasts(spec) if stage in (None, part.stage) and config.host]


def _held_parts(spec: RunSpec, config: NodeConfig, memory: Memory) -> list[Forecast]:
    return _fitting(spec, _candidates(spec, config), memory)


def _fitting(spec: RunSpec, parts: Sequence[Forecast], memory: Memory) -> list[Forecast]:
    """A node streams a part only if it can hold no other."""
    fitting = [part for part in parts if _fits(spec, part, memory)]
    return [part for part in fitting if not streams(spec, part, memory)] or fitting


def _least_bytes(part: Forecast) -> int:
    return part.memory_bytes + part.activation_bytes_min


def _fits(spec: RunSpec, part: Forecast, memory: Memory) -> bool:
    return _is_small(part, memory) or memory.holds(least_need(spec, part, memory))


def _is_small(part: Forecast, memory: Memory) -> bool:
    return _least_bytes(part) < min(_SMALL_BYTES, memory.host_bytes)


def local_memory(config: NodeConfig, host_bytes: int | None = None) -> Memory:
    """Return all that this node may take, or with this much of the host."""
    host_bytes = memory_total_bytes(config) if host_bytes is None else host_bytes
    return Memory(host_bytes, gpu_memory_bytes(config.device), device_count(config.device))


def memory_total_bytes(config: NodeConfig) -> int:
    """Return this node's memory limit, given the machine, its container and `memory_max_mb`."""
    return _smallest(total_memory_bytes(), config)


def memory_free_bytes(config: NodeConfig) -> int:
    """Return what this node may take now."""
    return _smallest(available_memory_bytes(), config)


def _smallest(machine_bytes: int, config: NodeConfig) -> int:
    wanted = None if config.memory_max_mb is None else config.memory_max_mb << 20
    return min(n for n in (machine_bytes, wanted, memory_limit_bytes()) if n is not None)


def _text_of(count: int) -> str:
    """Format a byte count for display."""
    for unit, size in (("TB", 1 << 40), ("GB", 1 << 30)):
        if count >= size:
            return f"{count / size:.1f} {unit}"
    return f"{max(1, count >> 20)} MB"
