"""What a checkpoint has besides the parameters that a run can train. Reads no weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.inputs.huggingface.causal_lm import outline
from murmura.swarm.inputs.huggingface.stored import StoredTensors
from murmura.swarm.inputs.huggingface.weights import Naming
from murmura.swarm.inputs.model_files.config import open_composite, open_config
from murmura.swarm.inputs.model_files.folder import is_partial, shards_by_tensor, weight_files
from murmura.swarm.inputs.model_files.formats import widened_keys
from murmura.swarm.inputs.model_files.offline import offline

_COMPUTED: Final = (".inv_freq", ".attn.bias", ".attention.bias", ".masked_bias", ".position_ids")
"""Constants that earlier versions of `transformers` stored, and that every reader computes."""


@offline()
def extra_keys(model: HuggingFaceSpec) -> set[str]:
    """Return the stored tensors that the architecture does not load. Raises DataError."""
    folder = Path(model.folder)
    config = open_composite(folder) or open_config(folder)
    network: Any = outline(config)
    if network.config.model_type != config.model_type:  # it is exported as its text part alone
        return set()
    keys = set(StoredTensors(weight_files(folder, model.files, partial=True)).entries)
    if is_partial(folder):
        keys = widened_keys({*keys, *shards_by_tensor(folder)})
    naming = Naming(network)
    unused = (key for key in sorted(keys) if naming.target_of(key)[0] not in naming.state)
    return {key for key in unused if not key.endswith(_COMPUTED)}


@offline()
def has_untrained_tensors(model: HuggingFaceSpec) -> bool:
    """Tell whether it has encoders, stored buffers or extra tensors. Raises DataError."""
    folder = Path(model.folder)
    network = outline(open_config(folder))
    buffers = network.state_dict().keys() & dict(network.named_buffers())
    return open_composite(folder) is not None or bool(buffers or extra_keys(model))
