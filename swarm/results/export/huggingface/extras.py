"""A source's tensors that `transformers` ignores, such as layers for multi-token prediction."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.hub import with_all_weights
from murmura.swarm.inputs.huggingface.stored import StoredTensors
from murmura.swarm.inputs.huggingface.untrained import extra_keys
from murmura.swarm.inputs.model_files.folder import weight_files
from murmura.swarm.inputs.model_files.formats import FLOATS, is_supported
from murmura.swarm.results.export.huggingface.precision import converted
from murmura.swarm.runtime.state.tensor_file import dtype_of

log = logging.getLogger(__name__)

_LAYER_COUNTS: Final = ("num_nextn_predict_layers", "mtp_num_hidden_layers", "num_mtp_layers")


class ExtraTensors:
    """Those in the source's main type follow the export's `dtype`. Raises DataError.

    A node that has only its stage omits them, since the trained model works without them.
    """

    def __init__(self, model: HuggingFaceSpec, dtype: str) -> None:
        keys = extra_keys(model)
        files = _all_files(model) if keys else []
        self._are_omitted = bool(keys) and not files
        self._dtype = dtype
        self._stored = StoredTensors(files)
        self.forms: dict[str, Tensor] = {}
        """On the meta device."""
        main = self._stored.main_dtype()
        for key, entry in self._stored.entries.items():
            if key in keys and is_supported(key, entry):
                is_main = FLOATS.get(entry.dtype) == main
                kind = getattr(torch, dtype) if is_main else dtype_of(entry.dtype)
                self.forms[key] = torch.empty(self._stored.shape(key), dtype=kind, device="meta")

    def __getitem__(self, key: str) -> Tensor:
        tensor = self._stored.read(key)
        return tensor if tensor.dtype == self.forms[key].dtype else converted(tensor, self._dtype)

    def matching(self, config: dict[str, Any]) -> dict[str, Any]:
        """Return a config that announces no omitted layers."""
        return config | {key: 0 for key in _LAYER_COUNTS if self._are_omitted and key in config}


def _all_files(model: HuggingFaceSpec) -> list[Path]:
    try:
        return weight_files(Path(with_all_weights(model).folder), model.files)
    except DataError as error:
        log.warning("the export omits the base model's unused tensors: %s", error)
        return []
