"""What the sections of all modes share.

A section grows while its mode starts, and a node that only helps has just the progress. Therefore no
key of a mode's section is required.
"""

from typing import NotRequired, TypedDict

from murmura.protocols.status.services import MemberRow, RoleRow, ServiceSection


class ProgressStatus(TypedDict, total=False):
    """The fields of `swarm.mode.Progress`, which explains them."""

    in_run: bool
    role: str
    step: int | None
    steps: int | None
    finished: bool | None
    loss: float | None
    held_out_loss: float | None
    answers: dict[str, object] | None
    """Read it with `protocols.learning.answers.Answers.from_plain`."""
    samples_trained: int | None
    samples_per_second: float | None
    steps_per_second: float | None
    speedup: float | None
    peers: int
    waiting_for: str | None
    resting: bool
    problems: list[str]
    diverged: bool
    warnings: list[str]
    disputed: bool
    only_follows: bool


class ValidationStatus(TypedDict, total=False):
    held_out_step: int | None
    """The step of `held_out_loss`."""
    initial_held_out_loss: float | None
    best_held_out_loss: float | None
    best_step: int | None


class ShardsStatus(TypedDict, total=False):
    """Empty until the corpus is open."""

    count: int
    downloaded_bytes: int
    cache_bytes: int
    tokens_read: int
    tokens_left_out: int
    rows_without_text: int
    unreadable: int
    wait_seconds: float


class TrainingSection(ServiceSection, ProgressStatus, ValidationStatus, total=False):
    """The keys that the node adds to a mode's `detail()`."""

    final_sha256: str | None
    another_machine_saves: float | None
    """The share of the remaining time that one more machine like the members would save."""
    forecast: list[dict[str, object]]
    """The fields of each `swarm.mode_info.Forecast`."""
    shards: ShardsStatus


class SampleRow(TypedDict):
    """A text that the model has written."""

    step: int
    prompt: str
    text: str


class SuspectRow(MemberRow):
    reason: str
    effect: NotRequired[str]
    suspended_rounds: NotRequired[int]


class ModelStatus(TypedDict, total=False):
    """The keys of every mode that trains a model."""

    device: str | None
    sample: SampleRow | None
    taught_sample: SampleRow | None
    data_problem: str | None


class LocalTrainingStatus(ModelStatus, total=False):
    devices: int
    worker_restarts: int
    own_data: list[str] | None
    """None in a redacted status."""


class WholeModelSection(TrainingSection, LocalTrainingStatus, total=False):
    accuracy: float | None
    partition: int | None
    training_seconds: float
    reward: float
    """Only if a script reports one."""


class RoundSizeStatus(TypedDict, total=False):
    """The keys of a mode that sizes each member's rounds."""

    run_samples_per_second: float | None
    local_batch: int | None
    local_steps: int | None
    round_seconds: float | None


class ModeSection(TrainingSection, LocalTrainingStatus, RoundSizeStatus, total=False):
    """The keys that shared code reads in the section of any mode, including a third party's."""

    members: list[RoleRow]
    suspects: list[SuspectRow]
    stage: int | None
    """In a mode with a node on each device."""
