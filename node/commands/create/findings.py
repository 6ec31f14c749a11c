"""What `murmura new` has found out about the data, the model and the machine."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from murmura.node.commands.create.founder import FounderMachine
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.objective import Objective, objective_of
from murmura.protocols.run.training import Goal, RehearsalSpec, TrainingSpec
from murmura.swarm.runtime.planning.tables import Table


@dataclass(frozen=True, slots=True, kw_only=True)
class Dataset:
    """The result of a survey, whatever the data kind."""

    table: Table
    """The run's `[data]`."""
    context: int
    sequences: int
    tokens: int
    """In one pass over the training data, like `sequences`."""
    validation_sequences: int
    teach: Goal = "skill"
    is_plain_text: bool = True
    has_labels: bool = False
    has_right_answers: bool = False
    """It teaches a skill whose score counts right answers."""
    has_new_stop_token: bool = False
    """Answers end with a token at which the model does not yet stop."""
    untrained_tokens: Mapping[int, str] = field(default_factory=dict)
    """The added tokens in the examples that the pretrained model has never learned, by ID."""
    token_targets: tuple[str, ...] = ()
    """The LoRA targets that train their rows."""
    row_deviation: float = 0.0
    """The usual size of an element in the rows of trained tokens."""
    rehearsal: RehearsalSpec | None = None

    @property
    def sequence_tokens(self) -> float:
        return self.tokens / self.sequences

    @property
    def objective(self) -> Objective:
        return objective_of(TrainingSpec(teach=self.teach, rehearsal=self.rehearsal))

    def work_tokens(self, *, staged: bool) -> float:
        """Return the computation of a sample and its share of the rehearsal, in trained tokens."""
        return self.objective.work_tokens(self.sequence_tokens, staged=staged)


@dataclass(frozen=True, slots=True, kw_only=True)
class Findings:
    """With the user's choices, these determine a draft."""

    data: Dataset
    machine: FounderMachine
    model: HuggingFaceSpec | None = None
    """None stands for the built-in model."""
    has_weights: bool = False
    attends_packed: bool = False
    """Its stages can compute packed rows without padding them again."""
    takes_lean_experts: bool = False
    """It is a mixture whose experts can be trained in 16 bits."""
