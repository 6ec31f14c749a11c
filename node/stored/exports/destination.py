"""What is at an export's path, and whether it may be written. Does not import torch."""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import re
import tempfile
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from murmura.node.errors import ConfigError, file_error
from murmura.protocols.ids import RunID
from murmura.protocols.models.export_guard import ExportGuard
from murmura.protocols.run import RunSpec
from murmura.protocols.run.traits import Feature
from murmura.swarm.inputs.model_files.folder import ABOUT, is_gguf, is_library, is_only_architecture
from murmura.swarm.results.export.huggingface.seals import STAGING

MODEL_FILE: Final = "model.safetensors"
_HEADER_BYTES_MAX: Final = 16 << 20
_GGUF_RUN: Final = re.compile(rb"murmura\.run_id.{12}([0-9a-f]{64})", re.DOTALL)
"""The key is followed by its value's type and length."""
_GGUF_STEP: Final = re.compile(rb"murmura\.step.{4}(.{8})", re.DOTALL)
_UNREADABLE: Final = (OSError, KeyError, TypeError, ValueError, RecursionError)
_ANOTHER: Final = "choose another path, or move it away first"


def exported_run(path: Path) -> RunID | None:
    """Return the run whose export is at this path, or None if it is no export."""
    try:
        return RunID.from_text(str(_about(path)["run_id"]))
    except _UNREADABLE:
        return None


def exported_step(path: Path, run: RunSpec) -> int | None:
    """Return the step of this run's export at the path, if there is one."""
    with suppress(*_UNREADABLE):
        if (about := _about(path))["run_id"] == str(run.run_id):
            return int(about["step"])
    return None


def guard_for(path: Path, run: RunSpec, recorded: str, needs_final: bool = False) -> ExportGuard:
    """Return the conditions for an export to this path, given the final model's hash, if any."""
    guard = ExportGuard(steps=run.training.steps, recorded=recorded, needs_final=needs_final)
    first_end = run.amendment.original_steps if run.amendment else guard.steps
    if (step := exported_step(path, run)) is not None and step >= min(guard.steps, first_end):
        guard.replaces = step
    return guard


def fingerprint(path: Path) -> str:
    """Hash the names, sizes and times of an export's files; empty if one is unreadable."""
    try:
        files = sorted(path.rglob("*")) if path.is_dir() else [path]
        facts = [(str(file), file.stat().st_size, file.stat().st_mtime_ns) for file in files]
    except OSError:
        return ""
    return hashlib.sha256(json.dumps(facts).encode()).hexdigest()


def file_stem(run_name: str) -> str:
    return "".join(c if c.isalnum() or c in "-_" else "-" for c in run_name).strip("-") or "model"


def default_destination(
    run: RunSpec, versions: Collection[RunID] = (), folder: Path = Path()
) -> Path:
    """Return the export of this run or its other versions in the directory, or an unused name."""
    stem = file_stem(run.name) + _ending_of(run)
    suffix = "" if run.model.directory else ".safetensors"
    names = (f"{stem}-{n}{suffix}" if n > 1 else stem + suffix for n in itertools.count(1))
    ours = {run.run_id, *versions}
    paths = map(folder.joinpath, names)
    return next(path for path in paths if not os.path.lexists(path) or exported_run(path) in ours)


def _ending_of(run: RunSpec) -> str:
    """Keeps a directory's name apart from that of the data."""
    if (model := run.model.directory) is None:
        return ""
    return "-model" if model.folder and is_only_architecture(Path(model.folder)) else "-tuned"


def prepare_directory(path: Path, run: RunSpec) -> Path:
    """Return where to export for a path that was typed with a final slash. Raises NodeError.

    A model that is one file goes inside the directory, which is created. An existing file keeps its
    place, because earlier releases ignored the slash.
    """
    if run.model.directory or is_gguf(path) or path.is_file():
        return path
    try:
        path.mkdir(exist_ok=True)
    except OSError as error:
        raise file_error(error, f"cannot create {path}", "choose another path") from error
    return path / MODEL_FILE


def check_destination(path: Path, run: RunSpec | None, versions: Collection[RunID] = ()) -> None:
    """Raise NodeError unless an unattended export can write here without replacing anything else.

    Args:
      versions: the runs whose export will be moved out of the way.
    """
    if not path.parent.is_dir():
        raise ConfigError(
            f"the directory {path.parent} does not exist", "create it, or choose another path"
        )
    try:
        tempfile.TemporaryFile(dir=path if path.is_dir() else path.parent).close()
    except OSError as error:
        raise file_error(error, f"cannot write {path}", "choose another path") from error
    if problem := occupation(path, (run.run_id, *versions) if run else None):
        raise ConfigError(problem, _ANOTHER)
    if run is None:
        return
    if is_gguf(path) and not (run.model.directory and run.traits.has(Feature.SHARED_MODEL)):
        raise ConfigError("this run's result has no GGUF form", "choose a path without .gguf")
    if path.is_dir() and (is_gguf(path) or not run.model.directory):
        raise ConfigError(f"{path} is a directory, but this export is one file", _ANOTHER)
    if path.is_file() and run.model.directory and not is_gguf(path):
        raise ConfigError(f"{path} is a file, but this export is a directory", _ANOTHER)


def occupation(path: Path, ours: Collection[RunID] | None) -> str:
    """Say what an export to this path would destroy; empty if nothing. Raises NodeError.

    Args:
      ours: the runs whose export may be replaced; None if the run is not known yet.
    """
    if (owner := exported_run(path)) is not None:
        is_ours = ours is None or owner in ours
        return "" if is_ours else f"{path} has the model of another run, {owner.short}"
    try:
        if path.is_dir():
            is_taken = any(file.name != STAGING for file in path.iterdir())
        else:
            is_taken = path.stat().st_size > 0 if path.is_file() else os.path.lexists(path)
    except OSError as error:
        raise file_error(error, f"cannot write {path}", "choose another path") from error
    return f"{path} exists, and is not an export of this run" if is_taken else ""


def _about(path: Path) -> Any:
    """Return an export's metadata. Raises one of `_UNREADABLE`."""
    if path.is_dir():
        about = next(path.glob(f"*/{ABOUT}"), path) if is_library(path) else path / ABOUT
        return json.loads(about.read_bytes())
    if not path.is_file():
        return {}
    with path.open("rb") as file:
        if is_gguf(path):
            return _about_gguf(file.read(_HEADER_BYTES_MAX))
        length = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(min(length, _HEADER_BYTES_MAX)))
    return json.loads(header["__metadata__"]["murmura"])


def _about_gguf(header: bytes) -> dict[str, Any]:
    run = _GGUF_RUN.search(header)
    step = _GGUF_STEP.search(header)
    return {
        "run_id": run[1].decode() if run else "",
        "step": int.from_bytes(step[1], "little") if step else 0,
    }
