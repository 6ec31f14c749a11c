"""Errors about the options of `murmura export`, the same for running and stopped nodes."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from murmura.node.errors import ControlError, NodeError
from murmura.node.modes import info_of
from murmura.protocols.learning.validation import Validation
from murmura.protocols.models.export_guard import LesserModelError
from murmura.protocols.run import RunSpec
from murmura.protocols.run.overfitting import Overfitting
from murmura.swarm.results.export.result import option_refusal

LESSER_MODEL: Final = "lesser-model"
"""The code of a refusal that the option `force` overrides."""
NEWEST_IS_BEST: Final = (
    "this run teaches facts and has no validation loss, so --best takes its newest model"
)


def check_options(mode: str, options: Iterable[str]) -> None:
    """Raise NodeError if the mode does not support one of the options."""
    for option in options:
        if refusal := option_refusal(info_of(mode), option):
            raise NodeError(refusal, "`murmura export PATH` writes the newest model")


def lesser_model(path: Path, error: LesserModelError) -> ControlError:
    return ControlError(
        LESSER_MODEL,
        f"nothing was written to {path}: {error}",
        "start the members that have the final model; `murmura export PATH --force` writes this one",
    )


def export_failure(path: Path, error: OSError) -> NodeError:
    """Name a missing input, but none of the temporary files beside the path."""
    if isinstance(error, FileNotFoundError) and error.filename and path.parent.is_dir():
        return NodeError(f"cannot write {path}, because {error.filename} is missing")
    return NodeError(
        f"cannot write {path}: {error.strerror}", "name a path that this node may write"
    )


def no_best_model() -> NodeError:
    return NodeError(
        "this node has not retained a best model",
        "that requires checkpoints to be enabled and at least one evaluation"
        " (training.evaluate_every); `murmura export PATH` writes the newest model",
    )


def final_model_advice(overfitting: Overfitting) -> list[str]:
    """Mention a lower validation loss that has neither been warned of nor been checked."""
    is_known = overfitting.warnings or (overfitting.answers and overfitting.answers.earlier)
    has_best = "best" in info_of(overfitting.run.mode).options
    return [overfitting.finding] if has_best and overfitting.finding and not is_known else []


def best_model_advice(run: RunSpec, best: Validation | None) -> list[str]:
    """Return what to tell the user who exports a diverged model, if a trained one is retained."""
    if best is None or best.step in (0, run.first_step) or "best" not in info_of(run.mode).options:
        return []
    return [f"`murmura export --best PATH` writes the best model, that of step {best.step:,}"]
