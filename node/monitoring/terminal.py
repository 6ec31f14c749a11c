"""The progress display of a node that was started in a terminal.

It prints plain lines, so that warnings can appear between them: every few seconds at first, then once a minute.
Programs should read `murmura status` instead.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import trio

from murmura.node.host.config import Effective
from murmura.node.host.hints import complete_command, complete_hints
from murmura.node.participation.participation import Participation
from murmura.node.run.join_command import JoinCommand
from murmura.node.stored.catalogue import handle_of
from murmura.protocols.answers import answers_text
from murmura.protocols.lifecycle import LifecycleState
from murmura.protocols.shown import duration, shown
from murmura.swarm.mode import Progress

FIRST_S: Final = 3.0
PAUSE_MAX_S: Final = 60.0
_STAYS: Final = (
    "this node stays online, for any member that needs the model, until you press Ctrl-C;"
    " with --exit-when-done it would exit"
)


def replaces_log(effective: Effective) -> bool:
    """Return whether the log would share a terminal with this display, although no log setting asks for that."""
    asked = any(
        setting.key in ("log_level", "log_format") and setting.origin != "default"
        for setting in effective.settings
    )
    return sys.stdout.isatty() and sys.stderr.isatty() and not asked


def progress_line(progress: Progress, left_s: float | None) -> str:
    """Return a one-line summary of the training progress."""
    return " · ".join(_facts(progress, left_s))


def _facts(progress: Progress, left_s: float | None) -> Iterator[str]:
    if progress.step is not None:
        yield f"step {progress.step:,}" + (f" of {progress.steps:,}" if progress.steps else "")
    if progress.loss is not None:
        yield f"loss {progress.loss:.3f}"
    if progress.held_out_loss is not None:
        yield f"validation loss {progress.held_out_loss:.3f}"
    if progress.samples_per_second is not None:
        yield f"{progress.samples_per_second:.3g} samples/s"
    others = max(0, progress.peers - 1)
    yield "alone" if not others else f"with {others} other{'s' if others > 1 else ''}"
    if others and progress.speedup is not None:
        yield f"{progress.speedup:.1f}x this machine alone"
    if progress.problems:
        yield shown(progress.problems[0])
    elif progress.waiting_for:
        yield f"waiting for {shown(progress.waiting_for)}"
        if left_s and progress.step:
            yield f"{duration(left_s)} of training left"
    elif left_s is not None:
        yield f"{duration(left_s)} left"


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
    file = "".join(c if c.isalnum() or c in "-_" else "-" for c in name).strip("-") or "model"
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
    if join.note:
        yield f"other peers join with `{join.text()}`, and `murmura invite` prints the invite"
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
    then = "`murmura export PATH` writes the model" if is_finished else "`murmura run` resumes"
    return f"checkpoint saved at step {step:,}; {then}"


async def show(participation: Participation, *, stays: bool = True) -> None:
    """Write to standard output until the run is trained and has no warnings, or until cancelled."""
    machine = participation.machine
    for line in first_lines(participation.join_command()):
        _say(line)
    pause_s = FIRST_S
    last = ""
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
        is_loading = progress.step is None or (is_preparing and not progress.step)
        begun = progress.waiting_for or not is_loading
        line = (
            progress_line(progress, participation.curves.seconds_left)
            if begun
            else f"not training yet: {shown(machine.lifecycle.snapshot.reason)}"
        )
        if (task := machine.long_task()) is not None:
            line += f" · {task}"
        if line != last:
            _say(line)
        last = line
        pause_s = min(PAUSE_MAX_S, 1.5 * pause_s)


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
    with suppress(OSError):  # the terminal may be closed
        sys.stdout.write(f"{complete_hints(text)}\n")
        sys.stdout.flush()
