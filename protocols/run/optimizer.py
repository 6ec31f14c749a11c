"""`[optimizer]`: how parameters follow gradients. A union by `kind`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final, Literal, TypeAlias

from murmura.protocols.schema import Fraction, Natural, Range

NonNegative: TypeAlias = Annotated[float, Range(0.0)]
AboveZero: TypeAlias = Annotated[float, Range(1e-12)]

_LEFT_AWAY: Final = -1.0
"""Where `lr_min` is not given; nobody can write it, and nobody ever sees it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleSpec:
    """The learning rate over a run: linear warm-up, then a decay to `lr_min`.

    A spec always has the number that it trains with, never a word for "whatever is usual": the run's hash is of the numbers, so
    two nodes with one run id train alike, whatever their versions would make of a file. The price is that a file may be another
    run to a later version; `node.run.file` goes on with the one that is known already.
    """

    ADDED: ClassVar[tuple[str, ...]] = ("schedule", "decay_share")
    LR_MIN: ClassVar[float] = 3e-4
    """What `lr_min` is when it is left away, unless that is above `lr`; then it is LR_MIN_SHARE of `lr`."""
    LR_MIN_SHARE: ClassVar[float] = 0.1

    lr: AboveZero = 3e-3
    lr_min: NonNegative = _LEFT_AWAY
    """May be above `lr`: there are runs like that, from when LR_MIN was taken whatever `lr` was."""
    warmup_steps: Natural = 10
    clip_norm: NonNegative = 1.0
    """Bound on the gradient's norm over the whole model; 0 turns clipping off."""
    schedule: Literal["cosine", "wsd"] = "cosine"
    """Half a cosine, or warmup-stable-decay: a constant rate that falls linearly at the end."""
    decay_share: Annotated[float, Range(0.001, 1.0)] = 0.7
    """With `wsd`, the share of the steps after the warmup in which the rate falls."""

    def __post_init__(self) -> None:
        if self.lr_min == _LEFT_AWAY:
            usual = self.LR_MIN if self.lr >= self.LR_MIN else self.LR_MIN_SHARE * self.lr
            object.__setattr__(self, "lr_min", usual)


@dataclass(frozen=True, slots=True, kw_only=True)
class AdamWSpec(ScheduleSpec):
    """AdamW (arXiv:1711.05101)."""

    ADDED: ClassVar[tuple[str, ...]] = (*ScheduleSpec.ADDED, "state_bits")

    kind: Literal["adamw"] = "adamw"
    beta1: Fraction = 0.9
    beta2: Fraction = 0.95
    eps: AboveZero = 1e-8
    weight_decay: NonNegative = 0.1
    """For matrices only; norms, biases and embeddings are not decayed."""
    state_bits: Literal[8, 32] = 32
    """With 8, the moments take 2 bytes per parameter instead of 8."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SgdSpec(ScheduleSpec):
    """Stochastic gradient descent with momentum. Weight decay is added to the gradient, for all parameters."""

    LR_MIN: ClassVar[float] = 1e-2
    LR_MIN_SHARE: ClassVar[float] = 1.0
    """By default the rate stays as it is."""

    kind: Literal["sgd"]
    lr: AboveZero = 1e-2
    warmup_steps: Natural = 0
    clip_norm: NonNegative = 0.0
    momentum: Fraction = 0.9
    weight_decay: NonNegative = 1e-4


@dataclass(frozen=True, slots=True, kw_only=True)
class MuonSpec(ScheduleSpec):
    """Muon for the hidden matrices and Adam for all other parameters. `lr` scales every rate."""

    kind: Literal["muon"]
    lr: AboveZero = 0.02
    embedding_scale: NonNegative = 3.0
    """The rate of embeddings, as a multiple of `lr`."""
    head_scale: NonNegative = 0.3
    """The same for the output layer, norms and biases."""
    momentum: Annotated[float, Range(0.0, 0.9999)] = 0.9
    beta2: Annotated[float, Range(0.0, 0.9999)] = 0.99
    eps: AboveZero = 1e-8
    weight_decay: NonNegative = 0.02
    """For the hidden matrices only."""


OptimizerSpec: TypeAlias = AdamWSpec | SgdSpec | MuonSpec
