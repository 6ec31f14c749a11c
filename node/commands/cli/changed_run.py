"""What `murmura run` does when a run file or its text has changed: it never starts over silently."""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from murmura.node.commands.cli.render import start_table
from murmura.node.errors import ConfigError, NodeError
from murmura.node.machine.host.paths import KEPT_RUN, Paths
from murmura.node.modes import info_of
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.run.last_run import last_run_of, was_started_from
from murmura.node.stored.run.start import differences
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.ids import RunID
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import encode
from murmura.protocols.shown import shown_lines
from murmura.swarm.runtime.state.checkpoint import FOLDER, Checkpoint, scan
from murmura.swarm.runtime.state.start import whole_starts
from murmura.swarm.training.answers.stored import stored_overfitting

_LENGTH_KEYS: Final = ("training.tokens", "training.passes")
"""They only give `training.steps`."""
_SHOWN_MAX: Final = 12


@dataclasses.dataclass(frozen=True, slots=True)
class Stored:
    """A run that has trained on this machine, with its amendments applied."""

    run: RunSpec
    original: RunSpec
    checkpoints: list[Checkpoint]

    @classmethod
    def of(cls, paths: Paths, run_id: RunID | None) -> Stored | None:
        if run_id is None or not paths.kept_run(run_id).exists():
            return None
        folder = paths.run_dir(run_id)
        original = read_run_file(folder / KEPT_RUN)
        run = Store(folder, original).newest().run
        checkpoints, _ = scan(folder / FOLDER, run_id)
        return cls(run, original, checkpoints) if checkpoints or run.amendment else None

    @property
    def step(self) -> int:
        step = max((c.manifest.version for c in self.checkpoints), default=self.run.first_step)
        return min(step, self.run.training.steps)

    def __str__(self) -> str:
        return f"the run {self.run.name}, which has reached step {self.step}"


def run_file_to_use(file: Path, new: RunSpec, paths: Paths, *, start_over: bool) -> Path:
    """Return the file, or the stored run if the file only repeats its amendments. Raises ConfigError."""
    if new.start is not None or new.run_id == last_run_of(paths) or Stored.of(paths, new.run_id):
        return file
    old = next(_predecessors(file, new, paths), None)
    if old is None:
        return file
    # What still has its original value is not an edit, even if an amendment has changed it since.
    edited = differences(old.original, new).keys() - _LENGTH_KEYS
    found = {key: change for key, change in differences(old.run, new).items() if key in edited}
    if old.run.amendment and not start_over and found.keys() <= {"optimizer.lr_min"}:
        return paths.kept_run(old.run.run_id)
    options = {
        "training.steps": f"--steps {new.training.steps}",
        "optimizer.lr": f"--lr {new.optimizer.lr:g}",
        "data.sha256": f"--data {shlex.quote(new.data.pattern)}",
    }
    is_same_model = new.mode == old.run.mode and all(
        key == "model.context" for key in found if key.startswith("model")
    )
    amend = [option for key, option in options.items() if key in found and is_same_model]
    lines = [f"  {key}: {change}" for key, change in list(found.items())[:_SHOWN_MAX]]
    what = "\n".join([f"{file} differs from {old}:", *lines])
    _explain(what, old, paths, "" if start_over else " ".join(amend), f"add this table to {file}")
    return file


def run_file_for_text(place: str, kept: Path, paths: Paths, *, start_over: bool) -> Path | None:
    """Return the stored run whose amended data this is, if any. Raises ConfigError if it has changed.

    Args:
      kept: the run file that was generated for this place, if it exists.
    """
    from murmura.swarm.inputs.kinds.opening import text_mismatch

    original = read_run_file(kept, known=lambda _: True) if kept.exists() else None
    own = Stored.of(paths, original.run_id) if original else None
    old = own or Stored.of(paths, last_run_of(paths))
    if old is None:
        return None
    is_amended = old.run.data != old.original.data
    if is_amended and not start_over and not text_mismatch(old.run.data, place):
        return paths.kept_run(old.run.run_id)
    if own and original and (reason := text_mismatch(original.data)):
        previous = kept.with_suffix(".previous")
        _explain(
            f"the text has changed since the start of {old}:\n  {reason}",
            old,
            paths,
            "" if start_over else f"--data {shlex.quote(place)} --passes +3",
            f"copy [model] and [optimizer] from {previous} to {kept}, and add this table",
        )
        previous.write_bytes(kept.read_bytes())
    return None


def _predecessors(file: Path, new: RunSpec, paths: Paths) -> Iterator[Stored]:
    """Yield the last run if it came from this file, and the runs with the same name."""
    last = last_run_of(paths)
    folders = sorted(paths.state_dir.glob("runs/*"), key=lambda path: path.name != str(last))
    for folder in folders:
        with suppress(NodeError, ValueError):  # a damaged run must not prevent another one
            old = Stored.of(paths, RunID.from_text(folder.name))
            is_same_file = folder.name == str(last) and was_started_from(paths, file)
            if old is not None and (is_same_file or old.run.name == new.name):
                yield old


def _explain(what: str, old: Stored, paths: Paths, amend: str, edit: str) -> None:
    """Refuse if `amend` has options that make the change. Otherwise say where the old run stays."""
    run = old.run
    resume = f"`murmura run --run {paths.kept_run(old.run.run_id)} --data OLD_DATA`"
    can_amend = run.security.owner_key and ("--data" not in amend or run.data.is_replaceable)
    if amend and can_amend:
        if run.shares_steps and stored_overfitting(paths.run_dir(run.run_id), run).warnings:
            amend += " --rewind best"  # the last weights are overfitted
        elif old.step >= run.training.steps and not {"--steps", "--passes"} & {*amend.split()}:
            amend += f" --steps +{max(1, run.training.steps // 4)}"
        first = "" if run.run_id == last_run_of(paths) else f"{resume}, then "
        raise ConfigError(
            what,
            f"to keep its weights and members: {first}`murmura amend {amend}`, and `murmura run` resumes it."
            " To start a new run at step 0: `murmura run PATH --start-over`",
        )
    lines = [
        f"Warning: {what}",
        f"A new run starts at step 0, with a new invite. The old one is kept; {resume} resumes it.",
    ]
    if starts := whole_starts(run.run_id, old.checkpoints, info_of(run.mode).checkpoint_parts(run)):
        lines.append(
            f"To continue from its weights with the same model, stop this node, {edit}. The length must"
            f" exceed {starts[0].step} steps.{start_table(encode(starts[0]))}"
        )
    else:
        lines.append(
            "To continue from its weights, the new run file needs a [start] table for a complete"
            " checkpoint: see `murmura checkpoints list` and `murmura help run-file`."
        )
    click.echo(shown_lines("\n".join(lines)), err=True)
