"""The architectures that `test_matrix.py` tests. The manual's support table is generated from them."""

TEXT = {
    "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 4, "num_attention_heads": 4,
    "num_key_value_heads": 2, "head_dim": 16, "max_position_embeddings": 256, "initializer_range": 0.1,
}  # fmt: skip
_ROUTED = {"num_experts_per_tok": 2, "moe_intermediate_size": 64}
_WINDOW = {"sliding_window": 8, "layer_types": ["sliding_attention", "full_attention"] * 2}
_MAMBA = {
    "mamba_n_heads": 8,
    "mamba_d_head": 16,
    "mamba_d_state": 8,
    "mamba_n_groups": 1,
    "mamba_chunk_size": 16,
}
_LINEAR = {
    "layer_types": ["linear_attention", "full_attention"] * 2, "linear_key_head_dim": 8,
    "linear_value_head_dim": 8, "linear_num_key_heads": 2, "linear_num_value_heads": 4,
}  # fmt: skip
_VISION = {
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "patch_size": 8,
}
_QWEN_VISION = {
    "depth": 1,
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_heads": 2,
    "out_hidden_size": 64,
}
_GEMMA4 = {"global_head_dim": 16, "hidden_size_per_layer_input": 0}

CURRENT = {
    "llama": {},
    "mistral": {"sliding_window": 8},
    "mistral3": {"model_type": "mistral"},
    "qwen3": {},
    "qwen3_moe": _ROUTED | {"num_experts": 4},
    "qwen3_5": _LINEAR,
    "qwen3_5_moe": _LINEAR | _ROUTED | {"num_experts": 4, "shared_expert_intermediate_size": 64},
    "gpt_oss": _WINDOW | {"num_local_experts": 4, "num_experts_per_tok": 2},
    "gemma3": _WINDOW,
    "gemma4": _WINDOW | _GEMMA4,
    "gemma4 (E2B, E4B)": _WINDOW | _GEMMA4 | {"hidden_size_per_layer_input": 8, "num_kv_shared_layers": 2},
    "phi3": {},
    "glm4_moe": _ROUTED | {"n_routed_experts": 4, "first_k_dense_replace": 1},
    "olmo3": _WINDOW,
    "mamba": {"state_size": 8},
    "falcon_h1": _MAMBA | {"mamba_d_ssm": 128},
    "granitemoehybrid": _MAMBA | {
        "layer_types": ["mamba", "attention"] * 2, "num_local_experts": 4, "num_experts_per_tok": 2,
        "shared_intermediate_size": 64,
    },
    "nemotron_h": {
        "layers_block_type": ["mamba", "attention", "mlp", "mamba"], "mamba_num_heads": 8,
        "mamba_head_dim": 16, "ssm_state_size": 8, "n_groups": 1, "chunk_size": 16,
    },
}  # fmt: skip
"""The settings of each text model, by the checkpoint's `model_type`."""
ENCODERS = {
    "mistral3": _VISION | {"model_type": "pixtral", "image_size": 16, "head_dim": 8},
    "qwen3_5": _QWEN_VISION,
    "qwen3_5_moe": _QWEN_VISION,
    "gemma3": _VISION | {"image_size": 16},
    "gemma4": _VISION | {"num_key_value_heads": 2, "head_dim": 8, "position_embedding_size": 16},
}
NO_PIPELINE = {"gemma4 (E2B, E4B)": "reuse the keys and values of earlier layers"}
"""Why `murmura new` refuses to split a model: what its later layers do."""
