"""What a finished run has left on this machine, and the command that uses it."""

from __future__ import annotations

import shlex

from murmura.node.daemon.participation.participation import Participation
from murmura.node.modes import info_of
from murmura.protocols.run import RunSpec
from murmura.protocols.status.node import ResultStatus


def result_of(participation: Participation) -> ResultStatus | None:
    """Return None until the run has finished, or a job has saved its model ahead of the score."""
    run = participation.membership.spec
    progress = participation.progress()
    saved = participation.saved
    is_saved = saved is not None and run is not None and saved.steps == run.training.steps
    if run is None or not (is_saved or progress.finished or participation.had_finished):
        return None
    if not (saved and is_saved):
        return {"path": None, "step": None, "loss": None, "advice": _advice(participation)}
    step = saved.step or run.training.steps
    return {
        "path": str(saved.path),
        "step": step,
        "loss": participation.checkpoints.best.history.loss_at(step),
        "advice": f"`{trial_command(run, shlex.quote(str(saved.path)))}` tries it",
    }


def trial_command(run: RunSpec, path: str) -> str:
    """Return the command that talks to an export. `path` is a shell word."""
    return f"murmura chat {path}" if run.data.has_roles else f'murmura generate {path} "Some text"'


def _advice(participation: Participation) -> str | None:
    config = participation.machine.config
    if participation.is_to_save or not (config.host or config.train):
        return None
    if info_of(participation.run.mode).stages(participation.run) > 1:
        return "`murmura export PATH` saves the model while the hosts of all stages are online"
    return "`murmura export PATH` saves the model, and `murmura chat` tries it"
