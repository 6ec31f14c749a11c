"""The measurements of a run's progress."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from murmura.node.stored.status_view.activity import ActivityView
from murmura.node.stored.status_view.members import MembersView
from murmura.node.stored.status_view.roster import Roster
from murmura.node.stored.status_view.sections import has_exited, section_of
from murmura.protocols.shown import duration, figure_text
from murmura.protocols.status.mode import ModeSection
from murmura.protocols.status.node import NodeStatus
from murmura.protocols.status.services import HistorySection, ValidationRow


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgressFigures:
    """A figure is None while it is unknown, and in a mode that lacks it."""

    step: int | None
    steps: int | None
    loss: float | None
    validation_loss: float | None
    validation_step: int | None
    initial_loss: float | None
    best_loss: float | None
    best_step: int | None
    samples_per_second: float | None
    run_samples_per_second: float | None
    tokens_per_sample: float | None
    learning_rate: float | None
    speedup: float | None
    local_batch: int | None
    local_steps: int | None
    round_seconds: float | None
    members: int | None
    """The members that take part, including this node."""


@dataclass(frozen=True, slots=True)
class Tile:
    """A figure as the live displays show it."""

    label: str
    text: str | None
    is_detail: bool = False
    """The page folds it away."""


def text_if_known(figure: float | None) -> str | None:
    return None if figure is None else figure_text(figure)


def figures_of(report: NodeStatus, members: MembersView, activity: ActivityView) -> ProgressFigures:
    section = section_of(report)
    count = None if has_exited(report) else section.get("peers")
    present = {members.own_id, *(each.peer_id for each in members.others if each.takes_part)}
    if count and any(row["peer_id"] not in present for row in section.get("members", ())):
        count = min(count, len(present))
    elif count and members.absent:  # a mode may count a member for longer than it lists it
        count = min(count, 1 + len(members.others))
    rates: ModeSection = {} if activity.word == "waiting" or has_exited(report) else section
    delivery = report["services"].get("delivery", {})
    final_step = delivery.get("final_step")  # its model may not be loaded
    figures = ProgressFigures(
        step=section.get("step", final_step),
        steps=section.get("steps") or report["run"].get("steps") or final_step,
        loss=section.get("loss"),
        validation_loss=section.get("held_out_loss"),
        validation_step=section.get("held_out_step"),
        initial_loss=section.get("initial_held_out_loss"),
        best_loss=section.get("best_held_out_loss"),
        best_step=section.get("best_step"),
        samples_per_second=rates.get("samples_per_second"),
        run_samples_per_second=rates.get("run_samples_per_second"),
        tokens_per_sample=report["run"].get("tokens_per_sample"),
        learning_rate=report["run"].get("learning_rate"),
        speedup=section.get("speedup"),
        local_batch=section.get("local_batch"),
        local_steps=section.get("local_steps"),
        round_seconds=section.get("round_seconds"),
        members=count,
    )
    services = report["services"]
    if section.get("step") is None and (recorded := services.get("history")):
        figures = _as_recorded(figures, recorded)
    reported = services.get("presence", {}).get("validation")
    is_outdated = activity.is_finished and reported and reported["step"] != figures.steps
    return figures if is_outdated else _with_newer(figures, reported)


def _as_recorded(figures: ProgressFigures, recorded: HistorySection) -> ProgressFigures:
    """A node without a model, as during a pause, shows how far it has come."""
    step = figures.step or recorded.get("step")
    figures = replace(figures, step=step, loss=recorded.get("loss"))
    return _with_newer(figures, recorded.get("validation"))


def _with_newer(figures: ProgressFigures, validation: ValidationRow | None) -> ProgressFigures:
    """A node that has joined, or is a spare, has not validated the run's present model itself."""
    if validation is None:
        return figures
    own_step = figures.validation_step
    if figures.validation_loss is not None and (own_step is None or own_step >= validation["step"]):
        return figures
    return replace(
        figures,
        validation_loss=validation["loss"],
        validation_step=validation["step"],
        best_loss=None,
        best_step=None,
    )


def tiles_of(figures: ProgressFigures, activity: ActivityView, roster: Roster) -> Iterator[Tile]:
    step = text_if_known(figures.step)
    rate = figures.run_samples_per_second or figures.samples_per_second
    if rate and roster.unit != "steps":  # the members' speeds are measured over a longer time
        rate = max(rate, roster.per_second / (figures.tokens_per_sample or 1.0))
    yield Tile("step", f"{step} of {figures.steps:,}" if step and figures.steps else step)
    yield Tile("training loss", text_if_known(figures.loss))
    validation = text_if_known(figures.validation_loss)
    since = "" if figures.validation_step is None else f" at step {figures.validation_step:,}"
    yield Tile("validation loss", validation and validation + since)
    if rate and figures.tokens_per_sample:
        yield Tile("tokens/s", figure_text(rate * figures.tokens_per_sample))
    yield Tile("samples/s", text_if_known(rate), is_detail=bool(figures.tokens_per_sample))
    if figures.learning_rate is not None:
        yield Tile("learning rate", f"{figures.learning_rate:.3g}")
    yield Tile("members", text_if_known(figures.members))
    if activity.seconds_left is not None:
        yield Tile("time left", duration(activity.seconds_left))
    if figures.speedup is not None:
        yield Tile(
            "speed over this node alone", f"{figures.speedup:.1f}x", is_detail=figures.members == 1
        )
    if figures.local_batch:
        yield Tile("local batch", figure_text(figures.local_batch), is_detail=True)
        yield Tile("round length", f"{figures.round_seconds:.1f} s", is_detail=True)
    if figures.best_loss is not None:
        yield Tile("initial validation loss", text_if_known(figures.initial_loss), is_detail=True)
        best = f"best validation loss (step {figures.best_step:,})"
        yield Tile(best, figure_text(figures.best_loss), is_detail=True)
