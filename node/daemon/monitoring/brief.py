"""The display of `murmura train` and `murmura join`: a few lines, one progress bar and the result."""

from __future__ import annotations

import logging
import math
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import trio

from murmura.node.daemon.completion.delivery import Delivery
from murmura.node.daemon.joining.replying import reach_of
from murmura.node.daemon.monitoring.pasted_codes import accept_codes
from murmura.node.daemon.monitoring.result import trial_command
from murmura.node.daemon.monitoring.terminal import PAUSE_MAX_S, member_problems, present_view
from murmura.node.daemon.participation.participation import Participation
from murmura.node.machine.host.hints import complete_hints
from murmura.node.machine.host.page_link import page_link
from murmura.node.machine.host.screen import Screen
from murmura.node.modes import info_of
from murmura.node.stored.status_view.activity import SPARE
from murmura.node.stored.status_view.figures import ProgressFigures
from murmura.node.stored.status_view.notices import further_text
from murmura.node.stored.status_view.view import StatusView
from murmura.protocols.learning.answers import Answers, Score, answers_text, earlier_text
from murmura.protocols.learning.evidence import ROWS_MIN
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.network.addresses import is_loopback
from murmura.protocols.network.invite import Invite
from murmura.protocols.run import RunSpec
from murmura.protocols.run.overfitting import Overfitting
from murmura.protocols.shown import counted, duration, shown
from murmura.swarm.runtime.hosting.load_progress import loaded_share

log = logging.getLogger(__name__)

_REDRAW_S: Final = 1.0
_BAR_CELLS: Final = 12
_RATE_STEP: Final = 4
_ABOVE_LOADING: Final = ("training", SPARE, LifecycleState.DRAINING, LifecycleState.PAUSED)


@dataclass(frozen=True, slots=True, kw_only=True)
class Brief:
    screen: Screen
    greets: bool
    """False after the node has restarted itself."""
    invites: bool = False
    prints_invite: bool = False
    """Even without a terminal."""
    export: Path | None = None
    stays: bool = False
    details: Sequence[str] = ()
    """For the log."""

    async def show(self, participation: Participation, *, has_job: bool) -> None:
        """Draw until cancelled. A job calls `conclude` itself."""
        for line in self.details:
            log.info(line)
        if self.greets and self.invites:
            await participation.machine.wait_for_addresses()
        if self.greets:
            self.screen.say(*self._greeting(participation))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._draw, participation)
            if self.invites and _has_keyboard():
                nursery.start_soon(accept_codes, participation, self.screen)
            if not has_job:
                while not participation.progress().finished:  # noqa: ASYNC110 - polls
                    await trio.sleep(_REDRAW_S)
                self.conclude(participation)

    def conclude(self, participation: Participation, saved_step: int | None = None) -> None:
        """Print the score, and how to use the model.

        Args:
          saved_step: that of the export, if it is not the final model.
        """
        delivery = participation.machine.services.find(Delivery)
        if delivery and delivery.has_rested and not self.greets:
            return  # the previous process has printed it
        progress = participation.progress()
        history = participation.checkpoints.best.history
        overfitting = Overfitting(participation.run, history, progress.answers)
        view = present_view(participation)
        lines = [*(self.result_lines(view.figures, overfitting, saved_step) if view else ())]
        settled = overfitting.warnings if saved_step else ()
        lines += (f"Warning: {shown(text)}" for text in progress.warnings if text not in settled)
        config = participation.machine.config
        if config.host or config.train:
            lines += usage_lines(participation.run, self.export, is_online=self.stays)
        if self.stays:
            lines.append("This node stays online until you press Ctrl-C.")
        self.screen.say(*map(complete_hints, lines))

    def report_saved(self, path: Path) -> None:
        self.screen.say(f"The model is in {_as_typed(path)}. Its score follows.")

    def report_move(self, path: Path) -> None:
        self.screen.say(f"The previous version is now in {_as_typed(path)}.")

    def result_lines(
        self, figures: ProgressFigures, overfitting: Overfitting, saved_step: int | None = None
    ) -> Iterator[str]:
        """Describe the model that the user gets."""
        run = overfitting.run
        answers = overfitting.answers
        if saved_step:
            answers = answers and answers.at(saved_step)
            figures = replace(figures, validation_loss=overfitting.history.loss_at(saved_step))
        has_loss = (
            answers
            and answers.held_out
            and answers.held_out.kind == "free-form"
            and answers.held_out.loss
        )
        yield f"Finished {shown(run.name)}.{'' if has_loss else _loss_text(figures)}"
        if saved_step:
            yield f"Keeping an earlier checkpoint, since {overfitting.finding}."
        elif answers and answers.earlier and not answers.earlier.is_better:
            yield f"Keeping the last step; {earlier_text(answers.earlier)}."
        evaluate = f"murmura eval {_as_typed(self.export)}" if self.export else "murmura eval"
        if answers:
            yield from _score_lines(
                answers, run, f"{_as_typed(self.export)} " if self.export else ""
            )
        elif run.has_conversations:
            yield f"Score: no answer was checked here; `{evaluate}` counts the right ones"
        if answers and (score := _unlearned(answers, run)):
            remedy = _remedy(score, run) if self.invites else ""
            yield f"The model has learned little from the examples.{remedy}"
        elif answers and answers.general and answers.general.has_fallen:
            yield f"Tuning has cost general knowledge.{_protection(run) if self.invites else ''}"

    def _greeting(self, participation: Participation) -> Iterator[str]:
        """Output that is not a terminal may be a log, so it gets no secret."""
        machine = participation.machine
        is_terminal = sys.stdout.isatty()
        if self.invites:
            yield from _invitation(participation, shows_secret=is_terminal or self.prints_invite)
        if machine.config.page and (link := page_link(machine.paths.state_dir)):
            command = complete_hints("`murmura status --page` prints its link")
            yield f"Control page: {link if is_terminal else command}"
        has_file = machine.paths.log.exists()
        details = f" Log: {_as_typed(machine.paths.log)}" if has_file else ""
        yield f"Ctrl-C saves, and the same command resumes.{details}"

    async def _draw(self, participation: Participation) -> None:
        problems: list[str] = []
        further = ""
        printed = ""
        due_s = -math.inf
        try:
            while True:
                await trio.sleep(_REDRAW_S)
                if (view := present_view(participation)) is None:
                    return
                known, problems = problems, member_problems(view)
                for problem in (each for each in problems if each not in known):
                    self.screen.say(problem)
                told, further = further, further_text(view.members)
                if further and not (told or view.activity.is_finished):
                    self.screen.say(f"{further}.")
                elif told and view.members.others:
                    self.screen.say("Connected again. This node continues from the furthest model.")
                line = complete_hints(progress_bar(view, loaded_share()))
                self.screen.show_status(line)
                if not self.screen.redraws and line != printed and trio.current_time() >= due_s:
                    self.screen.say(printed := line)
                    due_s = trio.current_time() + PAUSE_MAX_S / 2
        finally:
            self.screen.show_status("")


def progress_bar(view: StatusView, loaded: float | None = None) -> str:
    """Return the bar, with the most useful facts first: a narrow terminal cuts the line.

    Args:
      loaded: the progress of a model that is loading. One for an audit does not replace the steps.
    """
    if loaded is not None and view.activity.word not in _ABOVE_LOADING:
        filled = "#" * int(_BAR_CELLS * loaded)
        return f"[{filled:-<{_BAR_CELLS}}] loading the model, {loaded:.0%}"
    steps = view.figures.steps
    step = min(view.figures.step or 0, steps or 0)
    filled = "#" * (_BAR_CELLS * step // (steps or 1))
    facts = [f"{step:,}/{steps:,}"] if steps and view.figures.step is not None else []
    return f"[{filled:-<{_BAR_CELLS}}] {', '.join(filter(None, (*facts, *_facts(view))))}"


def _facts(view: StatusView) -> Iterator[str]:
    activity = view.activity
    figures = view.figures
    missing = sum(stage.is_missing for stage in view.stages)
    is_isolated = activity.word == LifecycleState.ISOLATED
    trains_alone = is_isolated and not activity.waiting_for
    if activity.word == LifecycleState.DRAINING:
        yield "saving"
    elif activity.word == LifecycleState.PAUSED:
        yield f"paused: {activity.idle_reason}"
    elif activity.idle_reason:
        yield activity.idle_reason
    elif missing and not activity.is_finished:
        yield f"waiting for {counted(missing, 'more machine')}"
    elif activity.word == SPARE:
        yield "a spare, since the run would not end sooner with this machine"
    elif activity.is_finished and not activity.waiting_for:
        yield "finished"
    elif activity.word != "training" and not trains_alone:
        yield f"waiting for {activity.waiting_for}" if activity.waiting_for else activity.word
    elif figures.steps and (figures.step or 0) >= figures.steps:
        yield "scoring the model"
    else:
        if activity.seconds_left is not None and figures.step:
            yield f"{duration(activity.seconds_left)} left"
        if figures.loss is not None:
            yield f"loss {figures.loss:.3f}"
        yield counted(figures.members or 1, "machine")


def _loss_text(figures: ProgressFigures) -> str:
    if figures.validation_loss is not None:
        initial = "" if figures.initial_loss is None else f", from {figures.initial_loss:.3f}"
        return f" Validation loss: {figures.validation_loss:.3f}{initial}."
    return "" if figures.loss is None else f" Training loss: {figures.loss:.3f}."


def _score_lines(answers: Answers, run: RunSpec, model: str) -> Iterator[str]:
    """A skill is judged by its held-out rows alone. `model` is an argument with its space, or empty."""
    unseen = None if run.teaches_facts else answers.pairs or answers.held_out
    yield f"Score: {answers_text(replace(answers, taught=None) if unseen else answers)}"
    if unseen and unseen.rows < ROWS_MIN:
        yield (
            f"With only {counted(unseen.rows, 'held-out row')}, this score is rough;"
            f" `murmura eval {model}FILE` scores other rows."
        )
    elif (score := unseen or answers.taught) and score.asked < score.rows:
        yield f"`murmura eval {model}--limit 0` asks all rows."


def _unlearned(answers: Answers, run: RunSpec) -> Score | None:
    """Return the score that shows a failure. A skill may be hard, so any gain in it counts."""
    score = answers.taught if run.teaches_facts else answers.held_out or answers.taught
    if score is None or answers.pairs or 2 * score.right >= score.asked:
        return None
    if run.teaches_facts:
        return score
    if score.kind == "free-form":
        has_failed = score.loss and score.asked >= ROWS_MIN and not score.loss.has_fallen
    else:
        has_failed = score.right <= (score.right_before or 0) and 2 * score.undecided < score.asked
    return score if has_failed else None


def _remedy(score: Score, run: RunSpec) -> str:
    """A loss that has risen shows that the rate was too high."""
    rate = run.optimizer.lr
    if score.loss and score.loss.has_risen:
        return f" Repeat this command with `--learning-rate {rate / _RATE_STEP:.1g}`."
    longer = (
        f", or with `--epochs {2 * math.ceil(passes)}`" if (passes := run.training.passes) else ""
    )
    return f" Repeat this command with `--learning-rate {rate * _RATE_STEP:.1g}`{longer}."


def _protection(run: RunSpec) -> str:
    """Advise the user of `train`. One who has joined cannot change the run."""
    option = "--rehearse"
    if run.objective.has_reference:
        option = f"--learning-rate {run.optimizer.lr / 3:.1g}"
    return f" If you need it, repeat this command with `{option}`."


def usage_lines(run: RunSpec, export: Path | None, *, is_online: bool = False) -> Iterator[str]:
    """Say where a finished run's model is, and how to talk to it."""
    is_split = info_of(run.mode).stages(run) > 1
    if export is not None:
        path = _as_typed(export)
        yield f"Saved: {path}"
        yield f"Try it: {trial_command(run, path)}"
    elif not is_split:
        yield "Try it with `murmura chat`, or save it with `murmura export PATH`."
    if is_split:
        condition = "the members are online" if is_online else "all members run `murmura run`"
        yield f"While {condition}, `murmura chat` answers through their stages, in little memory."
        if export is None:
            yield "`murmura export PATH` then saves the whole model on this machine."


def _invitation(participation: Participation, *, shows_secret: bool) -> Iterator[str]:
    invite = participation.membership.invite(participation.machine.host.addresses())
    join = participation.join_command()
    reach = reach_of(invite)
    joiners = possible_joiners(invite, has_tried_internet=participation.machine.config.internet)
    if invite.is_secret and not shows_secret:
        yield complete_hints(f"`murmura invite` prints the invite for other {joiners}.")
        if join.data:
            yield f"They join with: {join.short_text('INVITE')}"
    else:
        yield f"Other {joiners} join with:"
        yield f"  {join.short_text(invite.to_text())}"
    if reach == "with a reply":
        how = "paste it here, and press Enter" if _has_keyboard() else "use `murmura connect CODE`"
        yield complete_hints(f"A machine on another network then prints a reply code: {how}.")
    audience = "private" if invite.is_secret else "public"
    yield f"The run is {audience}; {join.note}." if join.note else f"The run is {audience}."


def possible_joiners(invite: Invite, *, has_tried_internet: bool) -> str:
    """Name those that can use an invite."""
    if reach_of(invite) != "local":
        return "machines"
    if invite.addresses and all(map(is_loopback, invite.addresses)):
        return "nodes on this machine (it has only a loopback address)"
    if has_tried_internet:
        return "machines in your network (elsewhere: a relay, see `murmura help connecting`)"
    return "machines in your network (elsewhere: `murmura train DATA --internet`)"


def _has_keyboard() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def _as_typed(path: Path) -> str:
    """Return a short shell word for an absolute path."""
    with suppress(OSError, ValueError):
        word = shown(str(path.relative_to(Path.cwd())))
        return shlex.quote(f"./{word}" if word.startswith("-") else word)
    with suppress(RuntimeError, ValueError):
        return f"~/{shlex.quote(shown(str(path.relative_to(Path.home()))))}"
    return shlex.quote(shown(str(path)))
