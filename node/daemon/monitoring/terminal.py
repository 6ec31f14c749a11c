"""The progress display of a node that was started in a terminal.

It prints plain lines, so that warnings can appear between them: every few seconds at first, then once a minute.
Programs should read `murmura status` instead.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import trio

from murmura.node.daemon.monitoring.status import build_status
from murmura.node.daemon.participation.participation import Participation
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.machine.host.hints import complete_command, complete_hints
from murmura.node.stored.catalogue import handle_of
from murmura.node.stored.exports.destination import file_stem
from murmura.node.stored.run.join_command import JoinCommand
from murmura.node.stored.status_view.notices import abridged
from murmura.node.stored.status_view.view import StatusView, view_of
from murmura.protocols.learning.answers import answers_text
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.shown import counted, duration, figure_text, shown
from murmura.swarm.mode import Progress

log = logging.getLogger(__name__)

FIRST_S: Final = 3.0
PAUSE_MAX_S: Final = 60.0
_STAYS: Final = (
    "this node stays online, for any member that needs the model, until you press Ctrl-C;"
    " with --exit-when-done it would exit"
)


def replaces_log(effective: EffectiveSettings) -> bool:
    """Return whether the log would share a terminal with this display, although no log setting asks for that."""
    return sys.stdout.isatty() and sys.stderr.isatty() and not is_log_wanted(effective)


def is_log_wanted(effective: EffectiveSettings) -> bool:
    return any(
        setting.key in ("log_level", "log_format") and setting.origin != "default"
        for setting in effective.settings
    )


def progress_line(view: StatusView) -> str:
    """Return a one-line summary of the training progress."""
    idle = view.activity.idle_reason
    facts = [f"not training yet: {idle}"] if idle else _facts(view)
    return " · ".join(filter(None, (*facts, view.computing)))


def _facts(view: StatusView) -> Iterator[str]:
    figures = view.figures
    if figures.step is not None:
        yield f"step {figures.step:,}" + (f" of {figures.steps:,}" if figures.steps else "")
    if figures.loss is not None:
        yield f"loss {figures.loss:.3f}"
    if figures.validation_loss is not None:
        yield f"validation loss {figures.validation_loss:.3f}"
    if figures.samples_per_second is not None:
        yield f"{figure_text(figures.samples_per_second)} samples/s"
    others = (figures.members or 1) - 1
    yield f"with {counted(others, 'other')}" if others else "alone"
    if others and figures.speedup is not None:
        yield f"{figures.speedup:.1f}x this machine alone"
    left_s = view.activity.seconds_left
    problems = [notice.text for notice in view.notices if notice.kind == "problem"]
    yield from problems
    waits = view.activity.waiting_for
    if waits and not any(waits in problem for problem in problems):
        yield f"waiting for {waits}"
    if left_s is not None and figures.step and not problems:
        yield f"{duration(left_s)} of training left" if waits else f"{duration(left_s)} left"


def end_lines(
    progress: Progress,
    name: str,
    took_s: float,
    cpu_s: float | None,
    *,
    suffix: str = ".safetensors",
    chats: bool = False,
    stays: bool = True,
    handle: str = "",
) -> str:
    """Return the summary of a finished run: what it took, and where the model is.

    Args:
      suffix: the export's file suffix; empty for a directory.
      chats: the model was trained in a chat format.
      stays: the node does not exit by itself.
      handle: names the run, so that the commands still hold after another one.
    """
    file = file_stem(name)
    work = "" if cpu_s is None else f", {duration(cpu_s)} of one core"
    warnings = "".join(f"warning: {shown(warning)}\n" for warning in progress.warnings)
    gain = ""
    if progress.speedup is not None:
        gain = f"throughput: {progress.speedup:.1f}x this machine alone, while it took part\n"
    score = answers_text(progress.answers) if progress.answers else ""
    answers = score and f"answers: {score}; `murmura eval --limit 0` asks all rows\n"
    use = "murmura chat" if chats else "murmura generate"
    export = complete_command(" ".join(filter(None, ("murmura export", handle, file + suffix))))
    return (
        f"trained: {progress.steps:,} steps; this node took {duration(took_s)}{work}\n{gain}{answers}"
        f"the model: {export}, then {use} {file}{suffix}\n"
        f"{warnings}{_STAYS if stays else ''}"
    ).rstrip()


def first_lines(join: JoinCommand) -> Iterator[str]:
    """Yield the hints shown at startup."""
    yield f"other peers join with `{join.text()}`, and `murmura invite` prints the invite"
    if join.note:
        yield join.note
    yield "Ctrl-C saves a checkpoint and exits, and `murmura run` resumes; `murmura status --watch` shows more"


def checkpoint_line(participation: Participation) -> str:
    """Describe the checkpoint on disk after a node has stopped without losing state."""
    if not participation.checkpoints.enabled:
        return "no checkpoint was written, because checkpoints are turned off"
    stored = participation.checkpoints.status()
    progress = participation.progress()
    if stored["version"] is None:
        return "no checkpoint was written, because this node held no trained model"
    # Final rounds count beyond the last step, and experts count steps of their own.
    step = min(stored["version"], participation.run.training.steps)
    if progress.step is None and not stored["written"]:
        return f"the newest checkpoint is still that of step {step:,}; `murmura run` resumes"
    if progress.step is not None and not participation.run.shares_steps:
        step = progress.step
    is_finished = progress.finished or participation.had_finished
    if is_finished and participation.run.shares_steps:  # it may have adopted the final model
        step = participation.run.training.steps
    then = "`murmura export PATH` writes the model" if is_finished else "`murmura run` resumes"
    return f"checkpoint saved at step {step:,}; {then}"


async def show(participation: Participation, *, stays: bool = True) -> None:
    """Write to standard output until the run is trained and has no warnings, or until cancelled."""
    machine = participation.machine
    for line in first_lines(participation.join_command()):
        _say(line)
    pause_s = FIRST_S
    last: list[str] = []
    while True:
        await trio.sleep(pause_s)
        progress = participation.progress()
        is_preparing = machine.lifecycle.snapshot.state in (
            LifecycleState.JOINING,
            LifecycleState.SYNCING,
        )
        if not (participation.training or is_preparing) or not machine.lifecycle.takes_work:
            continue
        if progress.finished:
            usage = machine.usage.cpu_seconds if machine.usage is not None else None
            took_s = trio.current_time() - machine.started_s
            suffix = "-tuned" if participation.run.model.directory else ".safetensors"
            chats = participation.run.data.has_roles
            _say(
                end_lines(
                    progress,
                    participation.run.name,
                    took_s,
                    usage,
                    suffix=suffix,
                    chats=chats,
                    stays=stays,
                    handle=handle_of(machine.paths, participation.run.run_id),
                )
            )
            await _retract(participation, progress.warnings)
            return
        lines = _progress_lines(participation)
        for line in lines:
            if line not in last:
                _write(line)
        last = lines
        pause_s = min(PAUSE_MAX_S, 1.5 * pause_s)


def _progress_lines(participation: Participation) -> list[str]:
    """Return the progress and the members' problems. The log shows this node's own warnings."""
    view = present_view(participation)
    return [complete_hints(progress_line(view)), *member_problems(view)] if view else []


def present_view(participation: Participation) -> StatusView | None:
    try:
        return view_of(build_status(participation, now_unix_s=participation.machine.clock.unix_s()))
    except Exception:  # a fault in a plug-in's status must not stop the node
        log.exception("the progress cannot be shown")
        return None


def member_problems(view: StatusView) -> list[str]:
    reported = abridged((notice for notice in view.notices if notice.kind == "member"), most=3)
    return [notice.text for notice in reported]


async def _retract(participation: Participation, warnings: tuple[str, ...]) -> None:
    """Say when a warning of the summary has ceased to apply."""
    remaining = set(warnings)
    while remaining and participation.machine.lifecycle.takes_work:
        progress = participation.progress()
        if progress.finished:
            for warning in sorted(remaining.difference(progress.warnings)):
                _say(f"no longer applies: {shown(warning.partition(': ')[0])}")
            remaining.intersection_update(progress.warnings)
        await trio.sleep(FIRST_S)


def _say(text: str) -> None:
    _write(complete_hints(text))


def _write(text: str) -> None:
    with suppress(OSError):  # the terminal may be closed
        sys.stdout.write(f"{text}\n")
        sys.stdout.flush()
