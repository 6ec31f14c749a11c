"""A scenario's options and results."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, ClassVar, Literal

from murmura.node.machine.host import limits
from murmura.swarm.runtime.system.readings import process_age_s


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The user's options."""

    mode: str = "pipeline"
    data: str = ""
    dtype: Literal["float32", "float64"] = "float32"
    steps: int | None = None
    plant: str = ""
    power_loss: bool = False
    attackers: int = 0
    keep: Path | None = None
    as_json: bool = False


class Slow(str):
    """A message about an exceeded time bound. Not a failure, since machines vary in speed and load."""

    __slots__ = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class DemoFigures:
    """A demo's metrics. The keys are an interface, read by docs/results.md and the release tests."""

    DERIVED: ClassVar[tuple[str, ...]] = ()
    """Properties that are also reported as metrics."""
    DECIMALS: ClassVar[Mapping[str, int]] = {}
    """Meaningful decimals per metric, if not four. Small values keep three significant digits."""

    seconds: float = field(default_factory=process_age_s)
    """The duration of the whole command."""
    processor: str = field(default_factory=lambda: limits.processor()["processor"])
    cores: int = field(default_factory=lambda: limits.processor()["cores"])
    date: str = field(default_factory=lambda: limits.processor()["date"])

    @property
    def timing(self) -> str:
        return f"{self.seconds:.0f} s on {self.cores} cores ({self.processor})"

    def to_json(self) -> dict[str, Any]:
        """Return plain data, with values rounded to their meaningful precision."""
        of_all = [item.name for item in fields(DemoFigures)]
        own = [item.name for item in fields(self) if item.name not in of_all]
        return {name: self._rounded(name) for name in (*own, *self.DERIVED, *of_all)}

    def _rounded(self, name: str) -> Any:
        value = getattr(self, name)
        if not isinstance(value, float):
            return value
        if 0 < abs(value) < 0.01:
            return float(f"{value:.3g}")
        decimals = self.DECIMALS.get(name, 1 if name == "seconds" else 4)
        return round(value, decimals)

    def slow(self, most_s: float) -> Iterator[Slow]:
        """Yield a message if the demo exceeded its time bound."""
        if self.seconds > most_s:
            yield Slow(f"the demo took {self.seconds:.0f} s, at most {most_s:.0f} s are allowed")


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The result of one run of a scenario."""

    figures: Mapping[str, Any]
    """The keys are an interface, read by docs/results.md and the release tests."""
    summary: str
    """A human-readable summary of several lines."""
    broken: Sequence[str]
    """A message for each failure and violated bound. Those for time bounds are `Slow`."""

    @property
    def wrong(self) -> Sequence[str]:
        """The messages that make the demo fail."""
        return [sentence for sentence in self.broken if not isinstance(sentence, Slow)]


def summary_text(rows: Sequence[tuple[str, str]], *sentences: str) -> str:
    """Lay out a summary: a table of labels and values, and then sentences."""
    table = (f"{label:<50}{value:>14}" for label, value in rows)
    return "\n".join(["", *table, "", *sentences, ""])
