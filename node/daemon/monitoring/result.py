"""What a finished run has left on this machine, and the command that uses it."""

from __future__ import annotations

import shlex

from murmura.node.daemon.completion.delivery import Delivery
from murmura.node.daemon.participation.participation import Participation
from murmura.node.modes import info_of
from murmura.protocols.run import RunSpec
from murmura.protocols.status.node import ResultStatus


def result_of(participation: Participation) -> ResultStatus | None:
    """Return None until the run has finished, or a job has saved its model ahead of the score."""
    if (run := participation.membership.spec) is None:
        return None
    saved = participation.saved
    if saved is None or saved.steps != run.training.steps:
        if not _has_finished(participation):
            return None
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


def _has_finished(participation: Participation) -> bool:
    """The mode does not tell during a drain, or while the model waits on disk for its owner."""
    delivery = participation.machine.services.find(Delivery)
    has_rested = delivery is not None and delivery.has_rested
    return has_rested or participation.had_finished or bool(participation.progress().finished)


def _advice(participation: Participation) -> str | None:
    config = participation.machine.config
    if participation.is_to_save or not (config.host or config.train):
        return None
    if info_of(participation.run.mode).stages(participation.run) > 1:
        return "`murmura export PATH` saves the model while the hosts of all stages are online"
    return "`murmura export PATH` saves the model, and `murmura chat` tries it"
