"""The export that a job or a team's queue has written at the end of a run.

Of a divided model, it may be all that the node has, because the other hosts have moved on.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from murmura.node.errors import NodeError, file_error
from murmura.node.stored.exports.destination import check_destination, exported_step, fingerprint
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.model_files.folder import ADAPTER_CONFIG, is_gguf, read_json
from murmura.swarm.mode_info import ExportOptions
from murmura.swarm.results.export.facts import describe, export_facts
from murmura.swarm.runtime.state.inventory import StoredRun
from murmura.swarm.runtime.state.start import PARAMETERS_SUFFIX


@dataclass(frozen=True, slots=True)
class CollectedModel:
    path: Path
    run: RunSpec
    sha256: str
    """Of the final model."""
    step: int
    """An earlier one than the last if that model is the run's result."""

    @classmethod
    def find(cls, stored: StoredRun) -> CollectedModel | None:
        """Return the export, if its files are unchanged since it was checked against the record."""
        record = stored.final
        if not (stored.spec and record and record.export and record.export_path):
            return None
        path = Path(record.export_path)
        if fingerprint(path) != record.export:
            return None
        step = exported_step(path, stored.spec) or stored.spec.training.steps
        return cls(path, stored.spec, record.sha256, step)

    def has_format_of(self, path: Path, options: ExportOptions) -> bool:
        is_other_form = options.merge not in (None, self.run.model.merged)
        is_converted = is_other_form or options.dtype or path.suffix == PARAMETERS_SUFFIX
        return not is_converted and is_gguf(path) == is_gguf(self.path)

    def can_stand_for(self, path: Path, options: ExportOptions) -> bool:
        """Tell whether a new export would equal it: adapters that still name their base correctly."""
        try:
            base = str(read_json(self.path / ADAPTER_CONFIG).get("base_model_name_or_path") or "")
        except DataError:
            return False
        has_moved = Path(base).is_absolute() and Path(base) != Path(self.run.model.folder).resolve()
        is_wanted = self.has_format_of(path, options) and not os.path.lexists(path)
        return is_wanted and bool(base) and not has_moved

    def copy_to(self, path: Path) -> dict[str, Any]:
        """Return the facts of `write_export`. Raises NodeError."""
        check_destination(path, self.run)
        try:
            if path.is_dir() and any(path.iterdir()):
                hint = f"choose a new directory, or use the final model in {self.path}"
                raise NodeError(f"{path} is not empty", hint)
            with tempfile.TemporaryDirectory(dir=path.parent) as staging:
                copy = Path(staging) / self.path.name
                (shutil.copytree if self.path.is_dir() else shutil.copy)(self.path, copy)
                size = sum(f.stat().st_size for f in copy.parent.rglob("*") if f.is_file())
                copy.replace(path)
        except OSError as error:
            raise file_error(error, f"cannot write {path}", "choose another path") from error
        return export_facts(path, describe(self.run, self.step), size)
