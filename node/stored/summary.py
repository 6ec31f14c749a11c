"""A run's progress, result and size, for `murmura runs`."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from murmura.node.errors import NodeError
from murmura.node.modes import info_of
from murmura.node.stored.catalogue import Entry
from murmura.node.stored.history.metrics_file import MetricsFile
from murmura.node.stored.run import model_store
from murmura.node.stored.run.disk import tree_bytes
from murmura.node.stored.run.versions import Version
from murmura.node.stored.runs import amendments_of, read_stored
from murmura.node.stored.status_view.sections import section_of
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import encode
from murmura.protocols.status.node import NodeStatus
from murmura.swarm.runtime.state.inventory import StoredRun
from murmura.swarm.training.answers.stored import stored_overfitting


def summarize(entry: Entry, status: NodeStatus | None = None) -> dict[str, Any]:
    """Return a run's row. `status` is that of the running node, whichever run it is in."""
    row: dict[str, Any] = {
        "name": entry.name or None,
        "run_id": str(entry.run_id),
        "mode": entry.spec.mode if entry.spec else None,
        "state": "incomplete",
        "running": status is not None and status["run"]["run_id"] == str(entry.run_id),
        "private": (entry.folder / "key").exists(),
        **dict.fromkeys(("step", "steps", "validation_loss", "answers")),
        **dict.fromkeys(("data_tokens", "data_sha256")),
        **_about(entry.version),
        "bytes": tree_bytes(entry.folder) + model_store.unshared_outside_bytes(entry.folder),
    }
    with suppress(NodeError, OSError):  # a damaged run must be listed, so that it can be removed
        stored = read_stored(entry.folder, entry.run_id)
        row |= _progress(stored, stored.spec) if stored.spec else {}
    if status is not None and row["running"]:
        section = section_of(status)
        row["step"] = section.get("step") or row["step"]
        row["state"] = "paused" if status["life"]["state"] == "paused" else "running"
    return row


def _about(version: Version | None) -> dict[str, Any]:
    if version is None:
        return dict.fromkeys(("version", "created_unix_s", "data", "options"))
    return {
        "version": version.number,
        "created_unix_s": version.created_unix_s,
        "data": version.data,
        "options": None if version.options is None else version.options_text,
    }


def stored_step(stored: StoredRun, run: RunSpec) -> int:
    """Remote experts count steps of their own, and final rounds count beyond the end."""
    parts = info_of(run.mode).checkpoint_parts(run)
    steps = [
        checkpoint.manifest.version
        for checkpoint in stored.states
        if run.shares_steps or checkpoint.manifest.part not in parts[1:]
    ]
    return min(max(steps, default=run.first_step), run.training.steps)


def _validation_loss(stored: StoredRun, step: int) -> float | None:
    """The metrics file can lag behind the checkpoints, but not every mode keeps a history."""
    if latest := stored.history.latest_at(step):
        return latest.loss
    records = MetricsFile(stored.folder).read().validation
    return next((record.loss for record in reversed(records) if record.step <= step), None)


def _progress(stored: StoredRun, run: RunSpec) -> dict[str, Any]:
    store = amendments_of(stored.folder, stored.run_id)
    newest = store.newest().run if store else run
    step = stored_step(stored, run)
    is_at_end = step == run.training.steps and newest.phase_id == run.phase_id
    is_finished = is_at_end and (stored.final is not None or stored.standing(step).is_settled)
    state = "finished" if is_finished else "stopped"
    overfitting = stored_overfitting(stored.folder, run)
    earlier = overfitting.result_step if is_finished else None
    answers = overfitting.answers and overfitting.answers.at(earlier or step)
    return {
        "state": state if stored.history.diverged_at is None else "diverged",
        "step": step,
        "steps": newest.training.steps,
        "data_tokens": newest.data.pass_size(newest.model.context)[1] or None,
        "data_sha256": shared.sha256 if (shared := newest.data.shared_file) else None,
        "validation_loss": _validation_loss(stored, earlier or step),
        "answers": encode(answers) if answers and is_finished else None,
    }
