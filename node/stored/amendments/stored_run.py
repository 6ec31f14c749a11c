"""Read a run as this node has stored it, for commands that work without the node."""

from __future__ import annotations

from murmura.node.machine.host.paths import Paths
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.run.own_files import with_stored_files
from murmura.node.stored.run_file.file_places import with_model_folder
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.ids import RunID
from murmura.protocols.run import RunSpec


def stored_run(paths: Paths, run_id: RunID | None) -> RunSpec | None:
    """Return the stored run with its amendments, model directory and own files. Raises NodeError."""
    if run_id is None or not paths.kept_run(run_id).exists():
        return None
    folder = paths.run_dir(run_id)
    original = with_model_folder(read_run_file(paths.kept_run(run_id)), "", folder)
    run = Store(folder, original).active().run
    return with_stored_files(run, folder) if run.has_own_data else run
