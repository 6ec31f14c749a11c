"""`[training]` and `[deadlines]`: the settings that all modes share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final, Literal, TypeAlias

from murmura.protocols.schema import Natural, Positive, Range, SchemaError, Size

Goal: TypeAlias = Literal["facts", "skill", "preferences"]
REHEARSED_TOKENS_MIN: Final = 8
REHEARSED_TOKENS_MAX: Final = 512
SYSTEM_CHARACTERS_MAX: Final = 2048
REFERENCE_WORK: Final = 1.5
"""The computation of a trained token that the model before tuning reads as well."""
_VARIED_TOKENS: Final = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class RehearsalSpec:
    """`[training.rehearsal]`: keeps the model close to its base on built-in generic conversations."""

    ADDED: ClassVar[tuple[str, ...]] = ("varied", "system")

    share: Annotated[float, Range(0.01, 1.0)] = 0.5
    """Rehearsed conversations per training sample."""
    weight: Annotated[float, Range(0.001, 100.0)] = 2.0
    """The weight of their mean KL divergence from the base model in the training loss."""
    context: Annotated[int, Range(REHEARSED_TOKENS_MIN, REHEARSED_TOKENS_MAX)] = 64
    """They are cut to this many tokens."""
    varied: Annotated[float, Range(0.0, 1.0)] = 0.0
    """The share of training samples whose question borrows words from them, so that the model
    recognizes a taught question by its subject and not by its form.
    """
    system: Annotated[str, Size(0, SYSTEM_CHARACTERS_MAX)] = ""
    """The system message of every second conversation, because the model will be used with it."""

    @property
    def varied_tokens(self) -> int:
        """The most tokens by which a varied sample exceeds `model.context`."""
        return _VARIED_TOKENS if self.varied else 0

    @property
    def staged_tokens(self) -> int:
        """The positions that a conversation adds to a row in a pipeline."""
        return 2 * self.context + 1

    def work_tokens(self, *, staged: bool) -> float:
        """Return the added computation per sample, in trained tokens. Stages also run the base model."""
        borrowed = self.varied * self.varied_tokens / 2
        return borrowed + self.share * self.context * (REFERENCE_WORK if staged else 1.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingSpec:
    """Batch size, length of the run and evaluation."""

    ADDED: ClassVar[tuple[str, ...]] = ("tokens", "passes", "teach", "rehearsal", "beta", "greedy")

    batch: Annotated[int, Range(1, 1 << 24)] = 32
    """Samples or sequences per optimizer step: global in a pipeline or with a `recipe`,
    otherwise per peer.
    """
    steps: Positive = 120
    """Length of the run in optimizer steps of `batch` samples."""
    evaluate_every: Natural = 10
    """Steps between evaluations of the validation loss; 0 disables them. A run that teaches facts
    only generates samples at this interval.
    """
    evaluation_samples: Annotated[int, Range(1, 1 << 24)] = 16
    """Validation samples per evaluation."""
    tokens: Natural = 0
    """Length of the run in tokens, instead of `steps`."""
    passes: Annotated[float, Range(0.0, 1e6)] = 0.0
    """Length of the run in passes over the data (epochs), instead of `steps`."""
    teach: Goal = "skill"
    """A `skill` should carry over to unseen data, which the validation loss measures. `facts` must be
    memorized, so there is no validation loss, and members hold out none of their own data.
    `preferences` are pairs of a chosen and a rejected answer, which train adapters with DPO.
    """
    rehearsal: RehearsalSpec | None = None
    """Without it, nothing is rehearsed."""
    beta: Annotated[float, Range(0.001, 10.0)] = 0.1
    """DPO's beta, for `preferences`. A higher value keeps the model closer to where it began."""
    greedy: bool = False
    """Answers are right or wrong, so the result gives the likeliest one by default, as in its score.
    Facts and `data.columns.labels` imply it.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadlineSpec:
    """Bounds of the timeouts, which adapt to observed response times."""

    ADDED: ClassVar[tuple[str, ...]] = ("failover_s",)

    floor_s: Annotated[float, Range(0.05, 600.0)] = 2.0
    """Minimum timeout for requests and failure detection. It spans four heartbeats, and the default
    tolerates scheduling delays on a busy machine.
    """
    ceiling_s: Annotated[float, Range(0.1, 3600.0)] = 60.0
    """Maximum wait for a peer that makes no progress."""
    failover_s: Annotated[float, Range(0.0, 1e7)] = 0.0
    """A pipeline or a `moe` run that has lost most of its hosts waits this long, and then continues
    from the newest copies. So does the reserve of a `collective` run that has lost all its working
    members. With 0, they wait for `murmura resume --force`.
    """

    def __post_init__(self) -> None:
        if self.floor_s > self.ceiling_s:
            raise SchemaError("floor_s", f"must not be above ceiling_s ({self.ceiling_s})")
