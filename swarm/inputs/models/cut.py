"""Splits a model into stages of contiguous layers, evenly or sized for given machines."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.run.model import LayeredModelSpec


@dataclass(frozen=True, slots=True)
class Cut:
    """One stage of a model: its layers, and whether it is the first or the last."""

    layers: range
    """Indices in the whole model, so that layer names do not depend on the split."""
    is_first: bool
    """Holds the embedding."""
    is_last: bool
    """Holds the head and the loss."""


def even_layers(model: LayeredModelSpec, stages: int) -> tuple[int, ...]:
    """Return the `pipeline.layers` that balances the computation."""
    return tuple(len(cut_for(model, stages=stages, stage=stage).layers) for stage in range(stages))


def layers_for_memory(
    layers: int, memory_bytes: Sequence[int], cost: Callable[[Cut], int]
) -> tuple[int, ...]:
    """Return the `pipeline.layers` that minimizes the highest memory utilization (Cephalo, arXiv:2411.01075).

    Args:
      memory_bytes: of one machine per stage, in the order of the stages.
      cost: bytes that a node needs for a stage; grows with the number of layers.
    Raises:
      ValueError: no cut fits these machines.
    """
    stages = len(memory_bytes)
    if not 1 <= stages <= layers or min(memory_bytes) <= 0:
        raise ValueError(f"{layers} layers need 1 to {layers} machines, each with some memory")
    counts = [1] * stages

    def needed(stage: int, more: int = 0) -> int:
        start = sum(counts[:stage])
        return cost(
            Cut(range(start, start + counts[stage] + more), stage == 0, stage == stages - 1)
        )

    for _ in range(layers - stages):
        counts[min(range(stages), key=lambda stage: needed(stage, 1) / memory_bytes[stage])] += 1
    for stage, available in enumerate(memory_bytes):
        if needed(stage) > available:
            raise ValueError(
                f"the model does not fit these machines: in the best split, stage {stage} needs {needed(stage) >> 20:,} MB"
                f" and its machine has {available >> 20:,} MB"
            )
    return tuple(counts)


def layers_for_speed(
    model: LayeredModelSpec, speeds: Sequence[float], fits: Callable[[int, Cut], bool]
) -> tuple[int, ...]:
    """Return the `pipeline.layers` whose slowest stage is the fastest, among those that fit.

    Args:
      speeds: of the stages' machines, in any one unit.
      fits: whether the machine of a stage can hold these layers.
    Raises:
      ValueError: no cut fits these machines.
    """
    stages = range(len(speeds))
    counts = [1] * len(speeds)

    def cut(stage: int, more: int) -> Cut:
        start = sum(counts[:stage])
        return Cut(range(start, start + counts[stage] + more), stage == 0, stage == stages[-1])

    while sum(counts) < model.layers:
        by_time = sorted(stages, key=lambda stage: cost_of(model, cut(stage, 1)) / speeds[stage])
        growing = next((stage for stage in by_time if fits(stage, cut(stage, 1))), None)
        if growing is None:
            break
        counts[growing] += 1
    if sum(counts) != model.layers or not all(fits(stage, cut(stage, 0)) for stage in stages):
        raise ValueError(f"the model's {model.layers} layers do not fit these machines")
    return tuple(counts)


def cost_of(model: LayeredModelSpec, cut: Cut) -> float:
    """Return a stage's computation, measured in layers. The embedding is only a lookup."""
    sizes = model.transformer
    if sizes is None or not cut.is_last:
        return len(cut.layers)
    return len(cut.layers) + sizes.vocabulary * sizes.width / sizes.active_layer_parameters


def cut_for(model: LayeredModelSpec, *, stages: int, stage: int, layers: Sequence[int] = ()) -> Cut:
    """Return the layers of one stage of a run's model.

    Args:
      layers: the run's `pipeline.layers`.
    """
    if layers:
        start = sum(layers[:stage])
        return Cut(range(start, start + layers[stage]), stage == 0, stage == stages - 1)
    return cut_of(layers=model.layers, stages=stages, stage=stage, head=model.head_layers)


def cut_of(*, layers: int, stages: int, stage: int, head: int = 0) -> Cut:
    """Return the layers of one stage. Leftover layers go to earlier stages.

    This spares the last stage, which also computes the head.

    Args:
      head: The head's cost, measured in layers, if it is at least one.
    """
    if not 1 <= stages <= layers or not 0 <= stage < stages:
        raise LocalProtocolError(f"{layers} layers cannot give stage {stage} of {stages}")
    if head and stages > 1:
        last = max(1, -(-(layers + head) // stages) - head)
        if stage == stages - 1:
            return Cut(range(layers - last, layers), is_first=False, is_last=True)
        before = cut_of(layers=layers - last, stages=stages - 1, stage=stage)
        return Cut(before.layers, is_first=before.is_first, is_last=False)
    size, larger = divmod(layers, stages)
    start = stage * size + min(stage, larger)
    end = start + size + (stage < larger)
    return Cut(range(start, end), is_first=stage == 0, is_last=stage == stages - 1)
