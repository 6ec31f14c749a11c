"""`murmura export --personal`. It trains in its own process, so a running node is not held up."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from murmura.node.errors import NodeError
from murmura.node.machine.host.config import EffectiveSettings, NodeConfig
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.amendments.stored_run import stored_run
from murmura.node.stored.exports.checkpoints import write_model
from murmura.node.stored.forecast.memory import mapping_layers, room_for_activations
from murmura.node.stored.history.contributions import read_ledger
from murmura.node.stored.history.model_card import write_credits
from murmura.node.stored.run.last_run import addressed_run
from murmura.protocols.learning.validation import Validation
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.mode_info import ExportOptions
from murmura.swarm.results.export.stored_model import StoredModel
from murmura.swarm.runtime.hosting.device import find_device
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.runtime.hosting.memory import is_out_of_memory
from murmura.swarm.runtime.state.start import PARAMETERS_SUFFIX
from murmura.swarm.training.learner.personal import Personal, personalize


def export_personal(
    path: Path,
    settings: EffectiveSettings,
    export_shared: Callable[[Path], dict[str, Any]],
    options: ExportOptions,
    say: Callable[[str], None],
) -> dict[str, Any]:
    """Adapt the model that `export_shared` writes, save it, and return facts about it. Raises NodeError."""
    run, folder = _last_run(settings.paths)
    if not path.parent.is_dir():
        raise NodeError(f"the directory {path.parent} does not exist")
    if options.merge and not run.model.lora:
        raise NodeError("this run trains the whole model: there is nothing to merge")
    with tempfile.TemporaryDirectory(dir=folder) as scratch:
        file = Path(scratch, f"shared{PARAMETERS_SUFFIX}")
        shared = export_shared(file)
        personal = _adapt(run, file, folder, settings.config, say)
    about = {
        "personal_steps": personal.best.step,
        "shared_validation_loss": round(personal.shared_loss, 4),
        "validation_loss": round(personal.best.loss, 4),
    }
    model = StoredModel(shared["step"], personal.parameters, about)
    facts = write_model(path, run, model, options)
    warnings = list(shared.get("warnings", ()))
    warnings += write_credits(path, run, model.step, read_ledger(folder).entries)
    if not personal.best.step:
        warnings.append("adapting did not lower your validation loss, so this is the shared model")
    return facts | {"warnings": warnings}


def _last_run(paths: Paths) -> tuple[RunSpec, Path]:
    run = stored_run(paths, addressed_run(paths))
    if run is None:
        raise NodeError("this node has not taken part in a run")
    if not run.has_own_data:
        raise NodeError(
            "all members of this run have the same data, so there is no personal model",
            "`murmura new PATH --own-data` creates a run to which each member brings its own",
        )
    return run, paths.run_dir(run.run_id)


def _adapt(
    run: RunSpec, file: Path, folder: Path, config: NodeConfig, say: Callable[[str], None]
) -> Personal:
    def show(result: Validation) -> None:
        say(f"adapting: step {result.step:,}, validation loss {result.loss:.4f}")

    torch.set_num_threads(config.compute_threads)
    try:
        device = find_device(config.device)
        room = room_for_activations(run, config)
        with mapping_layers(run, config):
            return personalize(
                run, load_file(file), folder, device=device, spare_bytes=room, evaluated=show
            )
    except (DataError, DeviceError) as error:
        raise NodeError(str(error)) from error
    except (MemoryError, RuntimeError) as error:
        if not is_out_of_memory(error):
            raise
        raise NodeError(
            "there is not enough memory to adapt the model",
            "`murmura stop` frees that of a running node",
        ) from error
