"""A `transformers` config and weight layout in llama.cpp's terms."""

from __future__ import annotations

from typing import Any, Final

import torch
from torch import Tensor

from murmura.swarm.inputs.huggingface.mixture import has_dense_layers
from murmura.swarm.results.export.gguf.errors import unsupported

_NAMES: Final = {
    "llama": "llama",
    "mistral": "llama",
    "qwen2": "qwen2",
    "qwen3": "qwen3",
    "qwen3_moe": "qwen3moe",
}
_YARN_KEYS: Final = {
    "type",
    "rope_type",
    "rope_theta",
    "factor",
    "original_max_position_embeddings",
}


class Architecture:
    """Raises DataError for a config that GGUF export does not cover."""

    def __init__(self, config: Any) -> None:
        import gguf

        if config.model_type not in _NAMES:
            raise unsupported(config.model_type)
        self.name = _NAMES[config.model_type]
        self._config = config
        self._rope = config.rope_parameters
        self._scaling = self._rope.get("rope_type", "default")
        usual = config.hidden_size // config.num_attention_heads
        self._head: int = getattr(config, "head_dim", None) or usual
        if config.hidden_act not in ("silu", "swish"):
            raise unsupported(f"the activation {config.hidden_act}")
        if self._scaling not in (
            "default",
            "linear",
            "llama3" if self.name == "llama" else "",
            "yarn",
        ):
            raise unsupported(f"{self._scaling} RoPE scaling")
        if self._scaling == "yarn" and (custom := self._rope.keys() - _YARN_KEYS):
            raise unsupported(f"YaRN with {min(custom)}")
        if self.name == "qwen2" and self._head != usual:
            raise unsupported("Qwen2 with a custom head size")
        if self.name.startswith("qwen3") and config.attention_bias:
            raise unsupported("Qwen3 with attention biases")
        if self.name == "qwen3moe":
            _check_mixture(config)
        self._names = gguf.TensorNameMap(
            gguf.MODEL_ARCH[self.name.upper()], config.num_hidden_layers
        )

    def add_to(self, writer: Any) -> None:
        """Add the hyperparameters to a `GGUFWriter`."""
        import gguf

        config = self._config
        context = self._config.max_position_embeddings
        # llama.cpp has no sliding window for these models, so it agrees only within one window.
        writer.add_context_length(min(context, getattr(config, "sliding_window", None) or context))
        writer.add_vocab_size(config.vocab_size)
        writer.add_block_count(config.num_hidden_layers)
        writer.add_embedding_length(config.hidden_size)
        writer.add_feed_forward_length(config.intermediate_size)
        writer.add_head_count(config.num_attention_heads)
        writer.add_head_count_kv(config.num_key_value_heads)
        writer.add_key_length(self._head)
        writer.add_value_length(self._head)
        writer.add_layer_norm_rms_eps(config.rms_norm_eps)
        writer.add_rope_dimension_count(self._head)
        writer.add_rope_freq_base(self._rope["rope_theta"])
        if self.name == "qwen3moe":
            writer.add_expert_count(config.num_experts)
            writer.add_expert_used_count(config.num_experts_per_tok)
            writer.add_expert_feed_forward_length(config.moe_intermediate_size)
        if self._scaling in ("linear", "yarn"):
            writer.add_rope_scaling_type(gguf.RopeScalingType(self._scaling))
            writer.add_rope_scaling_factor(self._rope["factor"])
        if self._scaling == "yarn":
            writer.add_rope_scaling_orig_ctx_len(self._rope["original_max_position_embeddings"])

    def extra_tensors(self) -> dict[str, Tensor]:
        """Return Llama 3's RoPE scaling, which GGUF stores as one divisor per frequency."""
        from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

        if self._scaling != "llama3":
            return {}
        scaled, _ = ROPE_INIT_FUNCTIONS["llama3"](self._config)
        plain = self._rope["rope_theta"] ** -(torch.arange(0, self._head, 2) / self._head)
        return {"rope_freqs.weight": plain / scaled}

    def tensors(self, name: str, tensor: Tensor) -> dict[str, Tensor]:
        """Return what llama.cpp stores for one of the model's tensors. Raises DataError."""
        if name.endswith(".experts.gate_up_proj"):
            names = (name.replace("gate_up_proj", f"{half}_proj.weight") for half in ("gate", "up"))
            return dict(zip(map(self.tensor_name, names), tensor.chunk(2, dim=1), strict=True))
        if name.endswith(".experts.down_proj"):
            name += ".weight"
        return {self.tensor_name(name): self.arranged(name, tensor)}

    def tensor_name(self, name: str) -> str:
        """Raises DataError."""
        if (found := self._names.get_name(name, try_suffixes=(".weight", ".bias"))) is None:
            raise unsupported(f"the tensor {name}")
        return str(found)

    def arranged(self, name: str, tensor: Tensor) -> Tensor:
        """Interleave each head's halves where llama.cpp's RoPE rotates adjacent features."""
        if self.name != "llama" or name.split(".")[-2] not in ("q_proj", "k_proj"):
            return tensor
        return torch.unflatten(tensor, 0, (-1, 2, self._head // 2)).transpose(1, 2).flatten(0, 2)


def _check_mixture(config: Any) -> None:
    if not config.norm_topk_prob:
        raise unsupported("a mixture whose routing weights are not normalized")
    if has_dense_layers(config):
        raise unsupported("a mixture with dense layers")
