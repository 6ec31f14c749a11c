"""What each training objective declares about its rows and its cost. `swarm.training.objectives` computes it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from murmura.protocols.run.training import REFERENCE_WORK, RehearsalSpec, TrainingSpec


@dataclass(frozen=True, slots=True)
class Objective:
    """Next-token prediction. The other objectives state how they differ from it."""

    sides: ClassVar[int] = 1
    """The conversations in a row of the data: two in a preference pair."""
    forward_passes: ClassVar[int] = 1
    """The models that read each row, also in validation."""
    has_reference: ClassVar[bool] = False
    """The loss keeps the model close to the one before tuning."""
    has_relative_score: ClassVar[bool] = False
    """The score needs exactly the model with which the run began."""
    tolerates_int4: ClassVar[bool] = True
    """Stages may exchange 4-bit activations."""
    can_pack: ClassVar[bool] = True
    """Stages may exchange several samples as one row."""

    @property
    def description(self) -> str:
        return "next-token prediction"

    @property
    def reads_pairs(self) -> bool:
        return self.sides == 2

    @property
    def staged_parts(self) -> int:
        """Between stages, an example has this many parts of equal length."""
        return self.sides * self.forward_passes

    def work_tokens(self, sample_tokens: float, *, staged: bool) -> float:
        """Return the computation of a sample, in trained tokens."""
        return sample_tokens

    def sample_tokens_max(self, context: int) -> int:
        """Return the most tokens that are trained for one sample."""
        return self.sides * context

    def staged_tokens(self, sample_tokens: int) -> int:
        """Return the positions that an average sample takes between stages."""
        return self.forward_passes * sample_tokens

    def staged_tokens_max(self, context: int) -> int:
        return self.staged_parts * context


@dataclass(frozen=True, slots=True)
class Rehearsing(Objective):
    """Some samples also carry a generic conversation, which the base model labels."""

    has_reference = True
    can_pack = False

    rehearsal: RehearsalSpec

    @property
    def description(self) -> str:
        return "next-token prediction with rehearsal"

    def work_tokens(self, sample_tokens: float, *, staged: bool) -> float:
        return sample_tokens + self.rehearsal.work_tokens(staged=staged)

    def sample_tokens_max(self, context: int) -> int:
        return context + self.rehearsal.varied_tokens + self.rehearsal.context

    def staged_tokens(self, sample_tokens: int) -> int:
        return sample_tokens + round(self.rehearsal.share * self.rehearsal.staged_tokens)

    def staged_tokens_max(self, context: int) -> int:
        return context + self.rehearsal.varied_tokens + self.rehearsal.staged_tokens


@dataclass(frozen=True, slots=True)
class Dpo(Objective):
    """Direct preference optimization (arXiv:2305.18290)."""

    sides = 2
    forward_passes = 2
    has_reference = True
    has_relative_score = True
    tolerates_int4 = False  # it subtracts two similar gradients

    beta: float

    @property
    def description(self) -> str:
        return f"DPO with beta {self.beta:g}"

    def work_tokens(self, sample_tokens: float, *, staged: bool) -> float:
        return REFERENCE_WORK * sample_tokens


def objective_of(training: TrainingSpec) -> Objective:
    if training.teach == "preferences":
        return Dpo(training.beta)
    return Rehearsing(training.rehearsal) if training.rehearsal else Objective()
