"""The tables of a new run file, and the facts from which a mode chooses its own."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from murmura.protocols.run import HuggingFaceSpec, RunSpec

Table: TypeAlias = dict[str, Any]
"""Holds plain values, further tables, `Commented` and `Suggested`. A key with None is left out."""

MEMBERS_MAX: Final = 64
"""The most members that a default table waits for."""
_ROUNDS: Final = 120
_LOCAL_STEPS_MIN: Final = 4
_LOCAL_STEPS_MAX: Final = 30


@dataclass(frozen=True, slots=True)
class Commented:
    """A value or a table, with a comment on its line."""

    value: Any
    comment: str


@dataclass(frozen=True, slots=True)
class Suggested:
    """A value that is written as a comment, for the user to enable."""

    value: Any
    comment: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """What a run trains, whatever its mode. Zero and empty values are not stated."""

    model: HuggingFaceSpec | None
    """None stands for a built-in model."""
    width: int
    trained_parameters: int
    pretrained: bool
    optimizer: str
    dtype: str = "float32"

    steps: int
    batch: int
    sample_tokens: float
    step_s: float = 0.0
    divides_work: bool
    """Members divide the steps. Otherwise each takes all of them, as it does on its own data."""

    members: int = 0
    """The members that training waits for."""
    expected_members: int = 0
    upload_bytes_s: float = 0.0
    stages: int = 0
    may_recut: bool = False
    """The run has an owner, who has left the number of stages open."""
    stage_speeds: tuple[float, ...] = ()
    experts: int = 0
    """Per layer of a built-in model."""

    @property
    def local_steps(self) -> int:
        """A fixed interval between averages. Models drift apart, so short runs average often."""
        return min(_LOCAL_STEPS_MAX, max(_LOCAL_STEPS_MIN, self.steps // _ROUNDS))


@dataclass(frozen=True, slots=True)
class ModeTable:
    """A mode's default table, and the comment that describes the mode in a run file."""

    table: Callable[[Workload], Table]
    description: str
    compressed: Callable[[RunSpec], RunSpec] | None = None
    """Returns a run with coarser activations, for slow links."""
    packings: Callable[[RunSpec], Iterable[RunSpec]] | None = None
    """Returns the runs with packed microbatches that are worth comparing."""


def two_digits(number: float) -> float:
    """Round an estimate to two significant digits."""
    return float(f"{number:.2g}")


def split_comment(entry: Any) -> tuple[Any, str]:
    """Return the value and the comment of a table's entry."""
    return (entry.value, entry.comment) if isinstance(entry, Commented) else (entry, "")


def plain_values(entry: Any) -> Any:
    """Return what parsing a written table or entry would give."""
    value, _ = split_comment(entry)
    if isinstance(value, dict):
        items = ((key, plain_values(item)) for key, item in value.items())
        return {key: item for key, item in items if item is not None}
    if isinstance(value, list | tuple):
        return [plain_values(item) for item in value]
    return None if isinstance(value, Suggested) else value
