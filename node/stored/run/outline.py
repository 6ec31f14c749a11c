"""A stand-in for a run's Hub model, for commands that only tokenize or measure speed."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from murmura.node.errors import ConfigError
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.files.hub_model import HubModel
from murmura.swarm.inputs.model_files.folder import is_partial


@contextmanager
def with_outline(run: RunSpec, *, uses_token: bool = True) -> Iterator[RunSpec]:
    """Yield the run with zeros for weights, if they are only on the Hub. Raises ConfigError."""
    origin = run.model.published
    directory = run.model.directory
    if origin is None or directory is None or _is_complete(directory.folder):
        yield run
        return
    model = HubModel.at(origin.name, origin.revision, uses_token=uses_token)
    with tempfile.TemporaryDirectory(prefix="murmura-model-") as folder:
        try:
            model.write_outline(Path(folder), sha256=directory.sha256)
        except (DataError, OSError) as error:
            raise ConfigError(str(error)) from error
        yield replace(run, model=run.model.located_at(folder))


def _is_complete(folder: str) -> bool:
    path = Path(folder).expanduser()
    return bool(folder) and path.is_dir() and not is_partial(path)
