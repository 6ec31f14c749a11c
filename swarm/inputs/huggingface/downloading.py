"""Downloads a whole Hub model, once its config and headers show that it can be loaded."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from pathlib import Path

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.files.hub_model import HubModel, IncompleteModelError
from murmura.swarm.inputs.hub.cache import snapshot_folder
from murmura.swarm.inputs.hub.client import HubClient
from murmura.swarm.inputs.hub.errors import HubError
from murmura.swarm.inputs.huggingface.hub import cached_after, download, find_revision
from murmura.swarm.inputs.model_files.early_hashes import hashing_on_arrival
from murmura.swarm.inputs.model_files.folder import SMALL_FILES, SPARSE_SUFFIX, weight_files


def download_model(
    name: str, client: HubClient, check: Callable[[Path], None] = lambda _: None
) -> Path:
    """Like `download`, with exactly the weight files that `transformers` loads. Raises DataError.

    Args:
      check: can refuse the download. It gets a directory with the config.
    """
    try:
        model = HubModel.at(name, "", uses_token=True, client=client).pinned()
        cached = find_revision(name, model.repository.revision)
        weights = weight_files(cached) if cached else _checked_weights(model, check)
    except IncompleteModelError:
        raise
    except (HubError, OSError) as error:
        return cached_after(error, name)
    names = [path.name.removesuffix(SPARSE_SUFFIX) for path in weights]
    folder = snapshot_folder(model.repository)
    with hashing_on_arrival([] if cached else [folder / each for each in names]):
        commit = model.repository.revision
        return download(name, patterns=(*SMALL_FILES, *names), client=client, commit=commit)


def _checked_weights(model: HubModel, check: Callable[[Path], None]) -> list[Path]:
    from murmura.swarm.inputs.huggingface.causal_lm import check_weights  # loads torch
    from murmura.swarm.inputs.huggingface.causality import check_causal

    with tempfile.TemporaryDirectory(prefix="murmura-model-") as temporary:
        folder = Path(temporary)
        try:
            weights = model.write_headers(folder)
            check(folder)
            check_causal(folder)
            check_weights(folder, weights)
        except HubError:
            raise
        except DataError as error:
            raise DataError(str(error).replace(temporary, model.repository.name)) from error
    return weights
