"""Checks a run file's `[start]` locally: how the two runs differ, and whether the files fit."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgpack

from murmura.node.errors import ConfigError
from murmura.node.modes import info_of
from murmura.node.stored.run.disk import stored_spec
from murmura.protocols.ids import RunID
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.state.start import StartMissingError, checkpoints_for, whole_here


def start_lines(run: RunSpec, runs: Path) -> list[str]:
    """Describe the run's starting checkpoint. Raises ConfigError if it is incompatible.

    Loads torch if the whole checkpoint is here. `runs` has one subdirectory per run.
    """
    start = run.start
    if start is None or run.phase_id != run.run_id:
        return []
    lines = [f"starts from step {start.step} of run {start.run[:8]}"]
    before = stored_spec(runs / start.run, RunID.from_text(start.run))
    if before is None:
        lines.append("that run's settings are not available for comparison")
    else:
        lines += [f"changed: {key}: {change}" for key, change in differences(before, run).items()]
    try:
        whole = whole_here(start, checkpoints_for(start, runs / str(run.run_id)))
    except StartMissingError as error:
        return [*lines, f"{error}: other members must have the missing files"]
    module, _, name = info_of(run.mode).check_start.partition(":")
    try:
        getattr(importlib.import_module(module), name)(run, whole)
    except ValueError as error:
        raise ConfigError(
            f"start: {error}", "keep the model, optimizer and router of the source run"
        ) from error
    return [*lines, "the checkpoint is complete and compatible"]


def _plain(run: RunSpec) -> Any:
    """Return a run as plain data, with the run file's key names."""
    return msgpack.unpackb(run.canonical_bytes())


def differences(before: RunSpec, after: RunSpec) -> dict[str, str]:
    """Return `old -> new` for each key that differs, except those of `[start]`."""
    return dict(_changes(_plain(before), _plain(after)))


def _changes(before: Any, after: Any, path: str = "") -> Iterator[tuple[str, str]]:
    if path == "start" or before == after:
        return
    if not (isinstance(before, dict) and isinstance(after, dict)):
        yield path, f"{before!r:.80} -> {after!r:.80}"
        return
    for key in dict.fromkeys([*before, *after]):
        yield from _changes(before.get(key), after.get(key), f"{path}.{key}" if path else str(key))
