"""Traces Murmura's learner and stages. Each first meets its longest input, which gives the peak."""

from __future__ import annotations

import random
import statistics
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor

from benchmarks.gpu_cost.jobs import UNHASHED, usable_memory
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.forecast.memory import forecasts, least_need, program_bytes
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.sequences import PADDING
from murmura.swarm.inputs.huggingface.frozen import FrozenWeight, freeze
from murmura.swarm.inputs.huggingface.language_model import CachedSession
from murmura.swarm.inputs.model_files.formats import BLOCK
from murmura.swarm.mode_info import Forecast
from murmura.swarm.pipeline.stage.model import open_stage
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.runtime.hosting.device import precision
from murmura.swarm.runtime.planning.sample_cost import mean_tokens
from murmura.swarm.training.learner.batch import tensors_of
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.reading import read_together
from murmura.swarm.training.learner.task import Task, open_task
from murmura.swarm.training.preferences.loss import apart
from testkit.devices.costs import Card
from testkit.devices.simulated import CARD, NAME
from testkit.devices.tracer import Tracer, patched, tracing

Figures: TypeAlias = dict[str, Any]

_SURVEYED_ROWS: Final = 512
_SURVEYED_STEPS: Final = 256


def whole_model(
    run: RunSpec, card: Card, folder: Path, *, infers: bool
) -> tuple[Figures, list[list[int]]]:
    """Return the figures of a typical step, and its rows with `~t` for tokens that are not learned."""
    with patched(UNHASHED):
        task = open_task(run, kept_in=folder)
    size = run.training.batch
    steps = (range(step * size, (step + 1) * size) for step in range(_SURVEYED_STEPS))
    longest = max(steps, key=lambda positions: sum(task.batch_at(positions).costs()))
    typical = _typical(task.batch_at(range(_SURVEYED_ROWS)).costs(), size)
    rows = _rows(run, task, typical)
    with _without_weights(run, card) as tracer:
        batches = task.batches(0, salt=b"")
        learner = Learner(
            run,
            task,
            batches,
            seed=0,
            device=NAME,
            spare_bytes=_spare_bytes(run, card),
            speedups=NodeConfig().speedups,
        )
        if float16 := learner.passes.acceleration.float16:
            float16._is_checked = True  # that happens once in a run
        for positions in (longest, typical):
            timeline = tracer.restart()
            parts = len(list(learner.passes.microbatches.split(task.batch_at(positions))))
            assert learner.train_samples(positions, progress=0, scale=1).finite
        assert not learner.warnings
        found: Figures = {"rows": size, "tokens": sum(map(len, rows)), "microbatches": parts}
        found |= timeline.figures()
        if infers:
            found |= _inference(learner.hosted.module, rows, tracer)
        return found | _peaks(run, learner.hosted.module, tracer), rows


def middle_stage(run: RunSpec, card: Card, folder: Path) -> Figures:
    """Return the figures of a microbatch of mean length, without the codec and the optimizer."""
    with patched(UNHASHED):
        sampler = load_dataset(run, kept_in=folder)
    inputs = [tensors_of(sampler.training_batch(step, 0))[0] for step in range(_SURVEYED_STEPS)]
    mean = statistics.fmean(map(Tensor.numel, inputs))
    typical = min(inputs, key=lambda tokens: abs(tokens.numel() - mean))
    pipeline = pipeline_of(run)
    rows = run.training.batch // pipeline.microbatches

    def passes(*in_flight: Tensor) -> Figures:
        sent = [(x >= PADDING)[..., None] * torch.ones(pipeline.model.width) for x in in_flight]
        timeline = tracer.restart()
        for key, x in enumerate(sent):
            stage.forward(x, key=key)
        stage.backward(x, x, count=True, key=key)
        stage.kept.clear()
        return dict(timeline.figures())

    with _without_weights(run, card) as tracer:
        stage = open_stage(run, 1, "cuda", _spare_bytes(run, card))
        passes(typical, max(inputs, key=Tensor.numel))
        found = passes(typical) | {"rows": rows, "tokens": round(rows * mean_tokens(run))}
        if run.model.transformer and run.model.transformer.mixture:
            tracer.skew = 1.0
            found["with_uneven_routing"] = passes(typical)
        return found | _peaks(run, stage.module, tracer)


def _part(run: RunSpec) -> Forecast:
    """Return the forecast of what is traced."""
    return forecasts(run)[run.mode == "pipeline"]


def _spare_bytes(run: RunSpec, card: Card) -> int:
    """Return what the node would leave to activations and further streamed layers."""
    memory = usable_memory(card)
    return max(0, memory.host_bytes - least_need(run, _part(run), memory).host_bytes) // 2


def _peaks(run: RunSpec, module: Any, tracer: Tracer) -> Figures:
    """The host has the layers that are really streamed, and the forecast of all else."""
    part = _part(run)
    state = part.streaming_host_bytes if module.streamed_layers else part.host_bytes
    host_bytes = program_bytes(run) + state + module.streamed_layers * part.layer_bytes
    return {
        "peak_gib": round(tracer.peak_bytes / 2**30, 2),
        "host_gib": round(host_bytes / 2**30, 2),
        "streamed_layers": module.streamed_layers,
    }


def _inference(module: Any, rows: list[list[int]], tracer: Tracer) -> Figures:
    module.eval()
    timeline = tracer.restart()
    with precision(CARD):
        read_together(module, rows)
    tracer.restart()
    session = CachedSession(module.network)
    session.feed([max(token, ~token) for token in rows[0]])
    decoding = tracer.restart()
    session.feed([0])
    return {"scoring": timeline.figures(), "generated_token": decoding.figures()}


def _typical(lengths: Sequence[int], count: int) -> list[int]:
    """Return the indices of evenly spaced quantiles, shuffled, so that one step stands for all."""
    order = sorted(range(len(lengths)), key=lengths.__getitem__)
    chosen = [order[(2 * index + 1) * len(order) // (2 * count)] for index in range(count)]
    return random.Random(0).sample(chosen, count)


def _rows(run: RunSpec, task: Task, positions: Sequence[int]) -> list[list[int]]:
    """Return each conversation up to its last target."""
    batch = task.batch_at(positions)
    x, y = (apart(batch.x), apart(batch.y)) if run.teaches_preferences else (batch.x, batch.y)
    rows = torch.where(y >= 0, x, ~x.clamp(min=0))
    rows[:, 0] = ~x[:, 0]
    return [row[: int((row >= 0).nonzero().max()) + 1].tolist() for row in rows]


@contextmanager
def _without_weights(run: RunSpec, card: Card) -> Iterator[Tracer]:
    dtype = torch.bfloat16 if run.model.lora else torch.float32

    def unread(weights: Any, name: str) -> Tensor:
        return torch.empty(weights._shapes[name], dtype=dtype)

    replacements = {
        "murmura.swarm.inputs.huggingface.weights.Weights.__getitem__": unread,
        "murmura.swarm.inputs.huggingface.weights.freeze": _unquantized,
        "murmura.swarm.inputs.huggingface.adapters.fill_uniform": lambda *_, **__: None,
        "murmura.swarm.inputs.huggingface.cutting.check_cut": lambda folder: None,
        "murmura.swarm.pipeline.stage.model.find_device": lambda wanted: NAME,
    }
    with patched(replacements | UNHASHED), tracing(card) as tracer:
        yield tracer


def _unquantized(tensor: Tensor, bits: int) -> Tensor:
    """Like `freeze`, without computing the codes."""
    if tensor.dim() < 2 or bits >= 16:
        return freeze(tensor, bits)
    *rows, columns = tensor.shape
    codes = torch.empty(*rows, columns * bits // 8, dtype=torch.int8 if bits == 8 else torch.uint8)
    return FrozenWeight(codes, tensor.new_empty(*rows, columns // BLOCK))
