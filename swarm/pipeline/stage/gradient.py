"""The gradient with which a stage takes its optimizer step."""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from murmura.protocols.pipeline.view import Ballot


@dataclass(frozen=True, slots=True)
class ReducedGradient:
    """The result of an all-reduce, kept until its step is committed or abandoned."""

    index: int
    ballot: Ballot
    mean: Tensor
    """The (n,) mean over the step's microbatches."""
    gradient_hash: bytes
    squared_norm: float
    on_disk: bool = False
