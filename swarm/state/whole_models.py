"""Chooses among the models that checkpoints of separate parts add up to. Does not import torch."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from murmura.protocols.model_standing import Judge, ModelStanding, without_evidence
from murmura.swarm.state.checkpoint import Checkpoint


@dataclass(frozen=True, slots=True, kw_only=True)
class WholeModel:
    term: int
    step: int
    standing: ModelStanding
    files: tuple[Checkpoint, ...]
    """At least one for each part, in the order in which they were given. Each has its hash."""


def whole_models(
    checkpoints: Iterable[Checkpoint], parts: Collection[str], judge: Judge = without_evidence
) -> list[WholeModel]:
    """Return the models that have every part and are not undone, newest first.

    Parts form a model only within one term, because a step is trained again after a rollback.
    """
    by_order: dict[tuple[int, int], list[Checkpoint]] = {}
    for checkpoint in checkpoints:
        by_order.setdefault(checkpoint.manifest.order, []).append(checkpoint)
    models = (
        WholeModel(term=term, step=step, standing=judge(term, step), files=tuple(files))
        for (term, step), files in sorted(by_order.items(), reverse=True)
        if {file.manifest.part for file in files} == set(parts)
    )
    return [model for model in models if not model.standing.undone]
