"""The names and shapes under which each family is published, without the help of `transformers`."""

from __future__ import annotations

from typing import Any

from testkit.catalogue import multimodal
from testkit.catalogue.patterns import (
    Config,
    Tree,
    attention,
    biased,
    block,
    causal,
    decoder,
    expanded,
    gemma_block,
    head_size,
    mamba2,
    mlp,
    normed_attention,
    output,
    weight,
)


def shapes_of(config: dict[str, Any]) -> dict[str, tuple[int, ...]]:
    """Return a checkpoint's tensors before any quantization."""
    return dict(expanded(_LAYOUTS[config["model_type"]](Config(config))))


def _llama(c: Config) -> Tree:
    return causal(c, block(c, self_attn=attention(c, bias=c.model_type == "qwen2"), mlp=mlp(c)))


def _mixtral(c: Config) -> Tree:
    experts = [mlp(c, up="w{1,3}", down="w2")] * c.num_local_experts
    mixture = {"gate": weight(len(experts), c.hidden_size), "experts": experts}
    return causal(c, block(c, self_attn=attention(c), block_sparse_moe=mixture))


def _qwen3(c: Config) -> Tree:
    experts = [mlp(c, c.moe_intermediate_size)] * (c.num_experts or 0)
    mixture = {"gate": weight(len(experts), c.hidden_size), "experts": experts}
    return causal(c, block(c, self_attn=normed_attention(c), mlp=mixture if experts else mlp(c)))


def _gpt_oss(c: Config) -> Tree:
    count, width, size = c.num_local_experts, c.hidden_size, c.intermediate_size
    experts = {
        "gate_up_proj": (count, width, 2 * size),
        "gate_up_proj_bias": (count, 2 * size),
        "down_proj": (count, size, width),
        "down_proj_bias": (count, width),
    }
    heads = attention(c, bias=True, output_bias=True) | {"sinks": (c.num_attention_heads,)}
    mixture = {"router": biased(count, width), "experts": experts}
    return causal(c, block(c, self_attn=heads, mlp=mixture))


def _gemma(c: Config) -> Tree:
    heads = attention(c) if c.model_type == "gemma2" else normed_attention(c)
    return {"model": decoder(c, gemma_block(c, self_attn=heads, mlp=mlp(c)))}


def _phi3(c: Config) -> Tree:
    width, size = c.hidden_size, c.intermediate_size
    return causal(c, block(c) | {
        "self_attn.qkv_proj": weight(width + 2 * c.num_key_value_heads * head_size(c), width),
        "self_attn.o_proj": weight(width, width),
        "mlp.gate_up_proj": weight(2 * size, width),
        "mlp.down_proj": weight(width, size),
    })  # fmt: skip


def _with_shared_expert(c: Config, *, routed: Tree, shared: Tree) -> Tree:
    count = c.n_routed_experts
    gate = weight(count, c.hidden_size) | {"e_score_correction_bias": (count,)}
    return {"gate": gate, "experts": [routed] * count, "shared_experts": shared}


def _glm4_moe(c: Config) -> Tree:
    expert = mlp(c, c.moe_intermediate_size)
    dense = block(c, self_attn=attention(c, bias=True), mlp=mlp(c))
    sparse = dense | {"mlp": _with_shared_expert(c, routed=expert, shared=expert)}
    prediction = sparse | {
        "{embed_tokens,shared_head.head}": weight(c.vocab_size, c.hidden_size),
        "{enorm,hnorm,shared_head.norm}": weight(c.hidden_size),
        "eh_proj": weight(c.hidden_size, 2 * c.hidden_size),
    }
    layers = [dense if n < c.first_k_dense_replace else sparse for n in range(c.num_hidden_layers)]
    return causal(c, layers + [prediction] * c.num_nextn_predict_layers)


def _olmo3(c: Config) -> Tree:
    return causal(c, {
        "self_attn": attention(c),
        "self_attn.k_norm": weight(c.num_key_value_heads * head_size(c)),
        "self_attn.q_norm": weight(c.hidden_size),
        "mlp": mlp(c),
        "post_{attention,feedforward}_layernorm": weight(c.hidden_size),
    })  # fmt: skip


def _backbone(c: Config, mixers: list[Tree]) -> Tree:
    return {
        "backbone.embeddings": weight(c.vocab_size, c.hidden_size),
        "backbone.layers": [{"norm": weight(c.hidden_size), "mixer": mixer} for mixer in mixers],
        "backbone.norm_f": weight(c.hidden_size),
    }


def _mamba(c: Config) -> Tree:
    inner = c.expand * c.hidden_size
    mixer = {
        "A_log": (inner, c.state_size),
        "D": (inner,),
        "conv1d": biased(inner, 1, c.conv_kernel),
        "in_proj": weight(2 * inner, c.hidden_size),
        "x_proj": weight(c.time_step_rank + 2 * c.state_size, inner),
        "dt_proj": biased(inner, c.time_step_rank),
        "out_proj": weight(c.hidden_size, inner),
    }
    return _backbone(c, [mixer] * c.num_hidden_layers)


def _nemotron_h(c: Config) -> Tree:
    states = c.n_groups * c.ssm_state_size
    routed = mlp(c, c.moe_intermediate_size, up="up_proj")
    shared = mlp(c, c.moe_shared_expert_intermediate_size, up="up_proj")
    mixers = {
        "M": mamba2(c, heads=c.mamba_num_heads, head=c.mamba_head_dim, states=states),
        "*": attention(c),
        "E": _with_shared_expert(c, routed=routed, shared=shared),
    }
    return _backbone(c, [mixers[kind] for kind in c.hybrid_override_pattern]) | output(c)


def _hybrid_mixer(c: Config, *, has_norm: bool) -> Tree:
    states = c.mamba_n_groups * c.mamba_d_state
    return mamba2(c, heads=c.mamba_n_heads, head=c.mamba_d_head, states=states, has_norm=has_norm)


def _falcon_h1(c: Config) -> Tree:
    layer = {
        "{input,pre_ff}_layernorm": weight(c.hidden_size),
        "mamba": _hybrid_mixer(c, has_norm=c.mamba_rms_norm),
        "self_attn": attention(c),
        "feed_forward": mlp(c),
    }
    return causal(c, layer, norm={}, final_layernorm=weight(c.hidden_size))


def _granite_moe(c: Config) -> Tree:
    def fused(size: int, *experts: int) -> Tree:
        return {
            "input_linear": weight(*experts, 2 * size, c.hidden_size),
            "output_linear": weight(*experts, c.hidden_size, size),
        }

    router = {"router.layer": weight(c.num_local_experts, c.hidden_size)}
    layer = block(c, block_sparse_moe=fused(c.intermediate_size, c.num_local_experts) | router)
    mixers = {"attention": {"self_attn": attention(c)}}
    if c.model_type == "granitemoe":
        return causal(c, layer | mixers["attention"])
    layer["shared_mlp"] = fused(c.shared_intermediate_size)
    mixers["mamba"] = {"mamba": _hybrid_mixer(c, has_norm=True)}
    return causal(c, [layer | mixers[kind] for kind in c.layer_types])


def _gpt2(c: Config) -> Tree:
    width = c.n_embd
    layer = {
        "ln_{1,2}": biased(width),
        "attn.bias": (1, 1, c.n_positions, c.n_positions),
        "attn.c_attn": {"weight": (width, 3 * width), "bias": (3 * width,)},
        "attn.c_proj": biased(width, width),
        "mlp.c_fc": {"weight": (width, 4 * width), "bias": (4 * width,)},
        "mlp.c_proj": {"weight": (4 * width, width), "bias": (width,)},
    }
    embeddings = {"wte": weight(c.vocab_size, width), "wpe": weight(c.n_positions, width)}
    return embeddings | {"h": [layer] * c.n_layer, "ln_f": biased(width)}


def _gpt_neox(c: Config) -> Tree:
    width, positions = c.hidden_size, c.max_position_embeddings
    layer = {
        "{input,post_attention}_layernorm": biased(width),
        "attention.bias": (1, 1, positions, positions),
        "attention.masked_bias": (),
        "attention.rotary_emb.inv_freq": (int(c.rotary_pct * head_size(c)) // 2,),
        "attention.query_key_value": biased(3 * width, width),
        "attention.dense": biased(width, width),
        "mlp.dense_h_to_4h": biased(c.intermediate_size, width),
        "mlp.dense_4h_to_h": biased(width, c.intermediate_size),
    }
    return {
        "{gpt_neox.embed_in,embed_out}": weight(c.vocab_size, width),
        "gpt_neox.layers": [layer] * c.num_hidden_layers,
        "gpt_neox.final_layer_norm": biased(width),
    }


def _starcoder2(c: Config) -> Tree:
    layer = {
        "{input,post_attention}_layernorm": biased(c.hidden_size),
        "self_attn": attention(c, bias=True, output_bias=True),
        "mlp.c_fc": biased(c.intermediate_size, c.hidden_size),
        "mlp.c_proj": biased(c.hidden_size, c.intermediate_size),
    }
    return {"model": decoder(c, layer, norm=biased(c.hidden_size))}


def _cohere(c: Config) -> Tree:
    layer = {"input_layernorm": weight(c.hidden_size), "self_attn": attention(c), "mlp": mlp(c)}
    return {"model": decoder(c, layer)}


def _stablelm(c: Config) -> Tree:
    norm = biased(c.hidden_size)
    layer = {"self_attn": attention(c, bias=c.use_qkv_bias), "mlp": mlp(c)}
    return causal(c, layer | {"{input,post_attention}_layernorm": norm}, norm=norm)


def _apertus(c: Config) -> Tree:
    return causal(c, {
        "{attention,feedforward}_layernorm": weight(c.hidden_size),
        "self_attn": normed_attention(c),
        "mlp": mlp(c, up="up_proj") | {"act_fn": {"alpha_{p,n}": (1,), "{beta,eps}": ()}},
    })  # fmt: skip


_LAYOUTS = {
    **dict.fromkeys(("llama", "mistral", "qwen2", "granite", "smollm3"), _llama),
    **dict.fromkeys(("qwen3", "qwen3_moe"), _qwen3),
    **dict.fromkeys(("qwen3_5", "qwen3_5_moe"), multimodal.qwen3_5),
    **dict.fromkeys(("gemma2", "gemma3_text"), _gemma),
    **dict.fromkeys(("granitemoe", "granitemoehybrid"), _granite_moe),
    "apertus": _apertus,
    "cohere2": _cohere,
    "falcon_h1": _falcon_h1,
    "gemma3": multimodal.gemma3,
    "gemma4": multimodal.gemma4,
    "glm4_moe": _glm4_moe,
    "gpt2": _gpt2,
    "gpt_neox": _gpt_neox,
    "gpt_oss": _gpt_oss,
    "mamba": _mamba,
    "mistral3": multimodal.mistral3,
    "mixtral": _mixtral,
    "nemotron_h": _nemotron_h,
    "olmo3": _olmo3,
    "phi3": _phi3,
    "stablelm": _stablelm,
    "starcoder2": _starcoder2,
}
