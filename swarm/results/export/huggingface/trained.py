"""The tensors of a trained model, assembled on demand from the base model and the run's parameters."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from torch import Tensor, nn

from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.adapters import Merger, adapts_ends
from murmura.swarm.inputs.huggingface.base_model import check_base
from murmura.swarm.inputs.huggingface.causal_lm import PREFIX, open_weights, skeleton
from murmura.swarm.inputs.huggingface.hub import with_all_weights
from murmura.swarm.inputs.huggingface.weights import as_frozen, nf4_of
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.model_files.folder import has_weights


def forms_of(network: nn.Module) -> dict[str, Tensor]:
    """Return what a file contains, with the parameters on the meta device. Tied ones appear once."""
    own = {name for name, _ in (*network.named_parameters(), *network.named_buffers())}
    return {name: tensor for name, tensor in network.state_dict().items() if name in own}


class TrainedModel:
    """Merges adapters into the weights they were trained with, whose rounding they compensate for.

    Args:
      parameters: All trained parameters, under their names in the run. May be lazy.
      original: Merge into the source directory's weights, even if training quantized them.
    Raises:
      DataError: The parameters do not cover the whole model, or the base has changed.
    """

    def __init__(
        self, model: HuggingFaceSpec, parameters: Mapping[str, Tensor], *, original: bool = False
    ) -> None:
        folder = Path(model.folder)
        if model.lora is not None or has_weights(folder, model.files):
            check_base(model)
        self._bits = model.base_bits if model.is_quantized and not original else None
        self._parameters = parameters
        self._keys = {key.removeprefix(PREFIX): key for key in parameters}
        self.network = skeleton(open_config(folder, tied=model.tied))
        if model.lora is not None and adapts_ends(self.network, self._keys):
            self.network = skeleton(open_config(folder, tied=False))
        state = self.network.state_dict()
        own = dict(self.network.named_parameters())
        buffers = dict(self.network.named_buffers())
        self.forms = forms_of(self.network)
        self._frozen = own.keys()
        self._merger = None
        if model.lora is not None:
            adapters = {name: parameters[key] for name, key in self._keys.items()}
            self._merger = Merger(skeleton(self.network.config), model.lora, adapters)
        elif odd := (self._keys.keys() - state.keys()) | (own.keys() - self._keys.keys()):
            raise DataError(f"these are not the parameters of the whole model: {min(odd)}")
        needs_base = self.forms.keys() - self._keys.keys() and has_weights(folder, model.files)
        if needs_base:
            folder = Path(with_all_weights(model).folder)
        self._base = open_weights(folder, model.files, self.network) if needs_base else buffers

    def __getitem__(self, name: str) -> Tensor:
        """Raises DataError."""
        if self._merger is not None:
            if (published := nf4_of(self._base, name)) is not None:
                return self._merger.merged(name, published.widened().contiguous())
            weight = self._base[name]
            if self._bits and name in self._frozen:
                weight = as_frozen(self.network, name, weight, self._bits)
            return self._merger.merged(name, weight)
        tensor = self._parameters[self._keys[name]] if name in self._keys else self._base[name]
        if tensor.shape != self.forms[name].shape:
            raise DataError(f"the parameter {name} does not have the model's shape")
        return tensor
