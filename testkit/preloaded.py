"""What every forked daemon or simulation would otherwise load and compute for itself."""

import importlib
from typing import Final

from murmura.swarm.inputs.model_files.offline import offline

_LIBRARIES: Final = (
    "bitsandbytes",
    "peft.tuners.lora.bnb",
    "peft.utils.transformers_weight_conversion",
    "torch._dynamo",
    "transformers.models.llama.modeling_llama",
    "transformers.models.qwen3_moe.modeling_qwen3_moe",
)


def load_libraries() -> None:
    with offline():
        for name in _LIBRARIES:
            importlib.import_module(name)
    # The first adapter makes transformers compile the patterns of all its architectures.
    conversions = importlib.import_module("transformers.conversion_mapping")
    conversions.get_checkpoint_conversion_mapping("llama")
