"""What the operator has of a finished run."""

from __future__ import annotations

from collections.abc import Iterator

from murmura.node.stored.status_view.facts import Fact
from murmura.node.stored.status_view.figures import ProgressFigures
from murmura.node.stored.status_view.roster import Roster
from murmura.protocols.status.node import NodeStatus


def result_facts(report: NodeStatus, figures: ProgressFigures, roster: Roster) -> Iterator[Fact]:
    """Yield what is known so far: the model may be saved before or after it is scored."""
    if not (result := report["run"].get("result")):
        return
    if path := result["path"]:
        is_last = result["step"] == report["run"].get("steps")
        yield Fact("saved", path if is_last else f"{path}, the model of step {result['step']:,}")
    if (loss := _final_loss(result["loss"], figures)) is not None:
        initial = "" if figures.initial_loss is None else f", from {figures.initial_loss:.4g}"
        yield Fact("score", f"validation loss {loss:.4g}{initial}")
    total = sum(row.total for row in roster.rows)
    own = sum(row.total for row in roster.rows if row.peer_id == report["node"]["peer_id"])
    if own < total:
        yield Fact("your part", f"{own:,} {roster.unit}, {own / total:.0%} of the work")
    if advice := result["advice"]:
        yield Fact("next", advice)


def _final_loss(saved: float | None, figures: ProgressFigures) -> float | None:
    if saved is not None:
        return saved
    is_final = figures.validation_step is None or figures.validation_step == figures.steps
    return figures.validation_loss if is_final else None
