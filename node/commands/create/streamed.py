"""The choices for a model that a member can hold only by streaming its frozen layers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.findings import Findings
from murmura.node.errors import ConfigError
from murmura.node.modes import info_of
from murmura.node.stored.forecast.comparison import adapted
from murmura.node.stored.forecast.disk import DiskUse
from murmura.node.stored.forecast.job import download_bytes
from murmura.node.stored.forecast.memory import forecasts, mapped_bytes
from murmura.node.stored.forecast.plan import plan_for
from murmura.node.stored.forecast.streaming import must_stream
from murmura.protocols.learning.notes import Note, Topic
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import size_text
from murmura.swarm.inputs.model_files.cache_folder import RESERVE_BYTES
from murmura.swarm.inputs.models.residency import layer_source
from murmura.swarm.runtime.planning.batches import STEPS_MIN

_NEARLY: Final = 1.15
"""A larger batch learns less from a token, so it must save more time than this."""


def streaming_batch(run_of: Callable[[int], RunSpec], choices: Choices, found: Findings) -> int:
    """Return the smallest batch whose arithmetic about hides the bus, as far as steps are to spare.

    Args:
      run_of: returns the run with a batch size; 0 is the usual one.
    """
    usual = run_of(0)
    hardware = choices.hardware(found.machine)
    is_open = not (choices.stages or choices.own_data or usual.teaches_facts)
    if not (is_open and hardware.memory[0].gpu_bytes and must_stream(usual, hardware.memory)):
        return 0
    doublings = range(1, (usual.training.steps // STEPS_MIN).bit_length())
    runs = [usual, *(run_of(usual.training.batch << n) for n in doublings[:3])]
    rates = {run.training.batch: hardware.alone_samples_per_second(run) for run in runs}
    return next(batch for batch, rate in rates.items() if _NEARLY * rate >= max(rates.values()))


def model_seconds(run: RunSpec, baseline: RunSpec, choices: Choices, found: Findings) -> float:
    """Return the members' time to the model that one machine gets from `baseline`."""
    hardware = choices.hardware(found.machine)
    nodes = max(choices.members, info_of(run.mode).stages(run))
    return plan_for(adapted(run, hardware, nodes), hardware, nodes, baseline=baseline).model_seconds


def check_disk(run: RunSpec, found: Findings, *, downloads: bool) -> None:
    """Raise ConfigError if this machine cannot store the layers that it would stream."""
    machine = found.machine
    if not ((mapped := mapped_bytes(run, machine.memory)) and (model := run.model.transformer)):
        return
    use = DiskUse.of(run, model, machine.checkpoints_kept, memory=machine.memory)
    download = downloads * download_bytes(run)
    if (need := download + use.state_bytes + RESERVE_BYTES) > machine.free_disk_bytes:
        fetched = f" and {size_text(download)} for the download" if download else ""
        raise ConfigError(
            f"the model does not fit in memory, and streaming it needs {size_text(need)} of disk"
            f" space, with {size_text(mapped)} for its frozen layers{fetched}; the state directory"
            f" has {size_text(machine.free_disk_bytes)}",
            "free some, or choose another disk with `murmura new PATH --state-dir DIR`",
        )


def streaming_advice(run: RunSpec, choices: Choices, found: Findings) -> Iterator[Note]:
    memory = choices.hardware(found.machine).memory
    if not must_stream(run, memory):
        return
    part = "A stage" if forecasts(run)[0].stage is not None else "The model"
    source = layer_source(on_gpu=bool(memory[0].gpu_bytes))
    yield Topic.MEMORY.summary(
        f"{part} is too large to stay loaded, so each pass streams frozen layers from {source}"
    )
