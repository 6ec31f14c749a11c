"""Open the result of this node's run, whatever its mode. Does not import torch."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, cast

from murmura.node.commands.results.shared_model import SharedModel
from murmura.node.errors import NodeError, file_error
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.machine.host.container import cores_available
from murmura.node.modes import info_of
from murmura.node.stored.moved_files import require_base
from murmura.node.stored.run.last_run import addressed_run
from murmura.node.stored.runs import amendments_of, last_spec
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.owner.amendments.amendment import Access
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.results.export.result import Result, ResultContext, ResultError
from murmura.swarm.runtime.hosting.errors import DeviceError


def open_result(
    settings: EffectiveSettings,
    say: Callable[[str], None],
    also: Sequence[Path] = (),
    *,
    last: bool = False,
) -> Result:
    """Return the result of the node's last run, without reading any weights. Raises NodeError.

    Args:
      say: shows progress and warnings.
      also: the state directories of other nodes, which may have further parts of the model.
      last: take the model of the last step, even if an earlier one is better.
    """
    require_base(settings.paths, addressed_run(settings.paths))
    spec = last_spec(settings.paths)
    if spec is None or not (hook := info_of(spec.mode).result):
        return SharedModel(settings, say, also, last)
    from murmura.node.stored.amendments.stored_run import stored_run  # loads cryptography

    folder = settings.paths.run_dir(spec.run_id)
    context = ResultContext(
        run=stored_run(settings.paths, spec.run_id) or spec,
        folder=folder,
        admitted=partial(_admitted, folder, spec.run_id),
        device=settings.config.device,
        threads=settings.config.threads or cores_available(),
    )
    return cast("Result", resolve_name(hook)(context))


def export_result(result: Result, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
    """Write a result, and return what `murmura export --json` prints. Raises NodeError."""
    with result_errors(f"cannot write {path}"):
        return {"schema_version": 1, **result.export(path, options)}


@contextmanager
def result_errors(failure: str) -> Iterator[None]:
    """Turn what a result raises into a NodeError."""
    try:
        yield
    except ResultError as error:
        raise NodeError(str(error), error.hint) from error
    except (DataError, DeviceError) as error:
        raise NodeError(str(error)) from error
    except OSError as error:
        raise file_error(error, failure) from error


def _admitted(folder: Path, run_id: RunID, peers: Collection[PeerID]) -> list[PeerID]:
    """A ban applies even if the node has not run since."""
    amendments = amendments_of(folder, run_id)
    access = amendments.newest().access if amendments else Access()
    return [peer for peer in peers if not access.refuses(peer)]
