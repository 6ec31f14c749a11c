"""`[optimizer]`: the optimizer and its schedule, a union tagged by `kind`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final, Literal, TypeAlias

from murmura.protocols.schema import Fraction, Natural, Range, SchemaError

NonNegative: TypeAlias = Annotated[float, Range(0.0)]
AboveZero: TypeAlias = Annotated[float, Range(1e-12)]

_OMITTED: Final = -1.0
"""The sentinel for an omitted `lr_min`. Users can neither set nor see it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleSpec:
    """The learning-rate schedule: linear warmup, then a decay to `lr_min`.

    Defaults are resolved before hashing, so nodes with the same run ID train alike in any release.
    If a default changes, the same file gives a new run ID; `node.stored.run_file.reading` then resumes the run
    that it already knows.
    """

    ADDED: ClassVar[tuple[str, ...]] = ("schedule", "decay_share")
    LR_MIN: ClassVar[float] = 3e-4
    """The default `lr_min`. If that exceeds `lr`, the default is `LR_MIN_SHARE * lr`."""
    LR_MIN_SHARE: ClassVar[float] = 0.1

    lr: AboveZero = 3e-3
    """Learning rate after warmup."""
    lr_min: NonNegative = _OMITTED
    """Final learning rate. The default is 3e-4, or `lr` / 10 if `lr` is lower; for SGD it is 0.01,
    or `lr` if lower. Only runs from earlier releases may have it above `lr`.
    """
    warmup_steps: Natural = 10
    """Steps of linear warmup."""
    clip_norm: NonNegative = 1.0
    """Maximum gradient norm over the whole model; 0 disables clipping."""
    schedule: Literal["cosine", "wsd"] = "cosine"
    """Half a cosine, or warmup-stable-decay: a constant rate that falls linearly at the end."""
    decay_share: Annotated[float, Range(0.001, 1.0)] = 0.7
    """With `wsd`, the share of the steps after the warmup in which the rate falls."""

    def __post_init__(self) -> None:
        if self.lr_min == _OMITTED:
            usual = self.LR_MIN if self.lr >= self.LR_MIN else self.LR_MIN_SHARE * self.lr
            object.__setattr__(self, "lr_min", usual)

    @property
    def has_lean_experts(self) -> bool:
        """Whether the weights and the momentum of a mixture's experts are in 16 bits."""
        return False


@dataclass(frozen=True, slots=True, kw_only=True)
class AdamWSpec(ScheduleSpec):
    """AdamW (arXiv:1711.05101)."""

    ADDED: ClassVar[tuple[str, ...]] = (*ScheduleSpec.ADDED, "state_bits")

    kind: Literal["adamw"] = "adamw"
    beta1: Fraction = 0.9
    """Decay rate of the first moment."""
    beta2: Fraction = 0.95
    """Decay rate of the second moment."""
    eps: AboveZero = 1e-8
    """Added to the denominator for numerical stability."""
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
    """Momentum factor."""
    weight_decay: NonNegative = 1e-4
    """L2 penalty."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MuonSpec(ScheduleSpec):
    """Muon for the hidden matrices and Adam for all other parameters. `lr` scales every rate."""

    ADDED: ClassVar[tuple[str, ...]] = (
        *ScheduleSpec.ADDED,
        "experts",
        "expert_scale",
        "expert_bits",
        "expert_momentum",
    )

    kind: Literal["muon"]
    lr: AboveZero = 0.02
    embedding_scale: NonNegative = 3.0
    """The rate of embeddings, as a multiple of `lr`."""
    head_scale: NonNegative = 0.3
    """The rate of the output layer, norms and biases, as a multiple of `lr`."""
    momentum: Annotated[float, Range(0.0, 0.9999)] = 0.9
    """Momentum factor."""
    beta2: Annotated[float, Range(0.0, 0.9999)] = 0.99
    """Decay rate of Adam's second moment."""
    eps: AboveZero = 1e-8
    """Added to Adam's denominator for numerical stability."""
    weight_decay: NonNegative = 0.02
    """For the hidden matrices only."""
    experts: bool = False
    """The stacked weights of a mixture's experts are hidden matrices too. Otherwise they use Adam."""
    expert_scale: NonNegative = 0.0
    """Above 0, a Hugging Face model's experts use Adam at this multiple of `lr`, in every mode.
    Muon takes longer than their passes if each gets few tokens in a step.
    """
    expert_bits: Literal[16, 32] = 32
    """With 16, a Hugging Face model's experts take 4 bytes per parameter instead of 12, and
    `clip_norm` does not apply to them. It needs `experts` and the mode `collective`.
    """
    expert_momentum: Annotated[float, Range(0.0, 0.99)] = 0.7
    """The momentum factor of 16-bit experts. They have no Nesterov term, so it is below `momentum`."""

    def __post_init__(self) -> None:
        ScheduleSpec.__post_init__(self)
        if self.has_lean_experts and (self.expert_scale or not self.experts):
            raise SchemaError(
                "expert_bits", "16-bit experts use Muon: set experts = true, without expert_scale"
            )

    @property
    def has_lean_experts(self) -> bool:
        return self.expert_bits == 16


OptimizerSpec: TypeAlias = AdamWSpec | SgdSpec | MuonSpec
