"""Refuses a model that can see the token that it should predict, and would report a loss of zero.

`transformers` offers encoders such as BERT as causal models too, so a tiny copy is tested.
"""

from __future__ import annotations

import copy
import logging
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import torch

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.causal_lm import bare, count_parameters, outline
from murmura.swarm.inputs.huggingface.tiny import TINY_VOCABULARY, tiny_config
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.model_files.extra import quietly
from murmura.swarm.inputs.model_files.offline import offline

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

log = logging.getLogger(__name__)

_LAYERS: Final = 6
"""Enough to include each kind of layer in the usual patterns."""
_PARAMETERS_MAX: Final = 60_000_000
_HALF: Final = 4
_TRIAL: Final = {"vocab_size": TINY_VOCABULARY, "pad_token_id": 0, "mamba_chunk_size": 2 * _HALF}
_TOLERANCE: Final = 1e-6
"""Masked attention gives exactly zero. Scans over a sequence may leave rounding errors."""
_ADVICE: Final = "choose a decoder-only model, such as HuggingFaceTB/SmolLM2-135M"


@offline()
def check_causal(folder: Path) -> None:
    """Raise DataError if a later token can change an earlier prediction."""
    config = open_config(folder)
    what = f"the {config.model_type!r} model in {folder}"
    if getattr(config, "is_encoder_decoder", False):
        raise DataError(f"{what} is an encoder-decoder, not a causal language model: {_ADVICE}")
    with quietly():
        if _sees_later_tokens(config):
            raise DataError(
                f"{what} is not causal: like an encoder, it would read the token that it should"
                f" predict; {_ADVICE}"
            )


def _sees_later_tokens(config: PreTrainedConfig) -> bool:
    """A model that cannot be shrunk is judged by what its attention layers declare."""
    for shrink in (_narrow, _shallow):
        try:
            small = shrink(config)
            small.update({key: value for key, value in _TRIAL.items() if hasattr(small, key)})
            if count_parameters(small) <= _PARAMETERS_MAX:
                return _later_influence(bare(small).eval()) > _TOLERANCE
        except Exception as error:  # noqa: BLE001 - an architecture may fail in any way at this size
            log.debug("no tiny copy: %s", error)
    declared = [each.is_causal for each in outline(config).modules() if hasattr(each, "is_causal")]
    return bool(declared) and not any(declared)


def _narrow(config: PreTrainedConfig) -> PreTrainedConfig:
    return tiny_config(config, layers=min(_LAYERS, config.num_hidden_layers))


def _shallow(config: PreTrainedConfig) -> PreTrainedConfig:
    """Keep the widths, on which other settings may depend."""
    small = copy.deepcopy(config)
    small.num_hidden_layers = 1
    return small


@torch.enable_grad()
def _later_influence(network: Any) -> float:
    """Return the gradient of early logits for later tokens, relative to that for the early ones."""
    tokens = torch.arange(3, 3 + 2 * _HALF)
    embedded = []

    def keep(module: object, inputs: object, output: torch.Tensor) -> torch.Tensor:
        embedded.append(output)
        return output.clone()

    network.get_input_embeddings().register_forward_hook(keep)
    logits = network(input_ids=tokens[None], use_cache=False).logits
    (gradient,) = torch.autograd.grad(logits[:, :_HALF].square().sum(), embedded[0])
    early, later = gradient.reshape(2, -1).abs().amax(dim=1)
    return float(later / early)
