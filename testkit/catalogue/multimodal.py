"""The layouts of checkpoints that have encoders beside their text model."""

from __future__ import annotations

from testkit.catalogue.patterns import (
    Config,
    Tree,
    attention,
    biased,
    block,
    causal,
    decoder,
    gemma_block,
    mlp,
    normed_attention,
    output,
    stacked_experts,
    weight,
)


def mistral3(whole: Config) -> Tree:
    c, vision = whole.text_config, whole.vision_config
    width = vision.hidden_size
    layer = {
        "{attention,ffn}_norm": weight(width),
        "attention": attention(vision),
        "feed_forward": mlp(vision),
    }
    return {
        "language_model": causal(c, block(c, self_attn=attention(c), mlp=mlp(c))),
        "vision_tower": {
            "patch_conv": weight(width, 3, vision.patch_size, vision.patch_size),
            "ln_pre": weight(width),
            "transformer.layers": [layer] * vision.num_hidden_layers,
        },
        "multi_modal_projector": {
            "norm": weight(width),
            "patch_merger.merging_layer": weight(width, width * whole.spatial_merge_size**2),
            "linear_1": weight(c.hidden_size, width),
            "linear_2": weight(c.hidden_size, c.hidden_size),
        },
    }


def qwen3_5(whole: Config) -> Tree:
    c = whole.text_config
    width, heads = c.hidden_size, c.linear_num_value_heads
    values = heads * c.linear_value_head_dim
    mixed = values + 2 * c.linear_num_key_heads * c.linear_key_head_dim
    linear = {
        "{A_log,dt_bias}": (heads,),
        "conv1d": weight(mixed, 1, c.linear_conv_kernel_dim),
        "in_proj_qkv": weight(mixed, width),
        "in_proj_z": weight(values, width),
        "in_proj_{a,b}": weight(heads, width),
        "norm": weight(c.linear_value_head_dim),
        "out_proj": weight(width, values),
    }
    gated = normed_attention(c) | {"q_proj": weight(2 * c.num_attention_heads * c.head_dim, width)}
    mixers = {"linear_attention": {"linear_attn": linear}, "full_attention": {"self_attn": gated}}
    main = predicting = mlp(c)
    if c.num_experts:
        main = {
            "gate": weight(c.num_experts, width),
            "experts": stacked_experts(c),
            "shared_expert": mlp(c, c.shared_expert_intermediate_size),
            "shared_expert_gate": weight(1, width),
        }
        predicting = main | {"experts": [mlp(c, c.moe_intermediate_size)] * c.num_experts}
    layers = [block(c, mlp=main) | mixers[kind] for kind in c.layer_types]
    return output(c) | {
        "model.language_model": decoder(c, layers),
        "model.visual": _qwen_vision(whole.vision_config),
        "mtp.fc": weight(width, 2 * width),
        "mtp.{norm,pre_fc_norm_embedding,pre_fc_norm_hidden}": weight(width),
        "mtp.layers": [block(c, self_attn=gated, mlp=predicting)] * c.mtp_num_hidden_layers,
    }


def _qwen_vision(c: Config) -> Tree:
    width = c.hidden_size
    merged = width * c.spatial_merge_size**2
    layer = {
        "norm{1,2}": biased(width),
        "attn.qkv": biased(3 * width, width),
        "attn.proj": biased(width, width),
        "mlp.linear_fc1": biased(c.intermediate_size, width),
        "mlp.linear_fc2": biased(width, c.intermediate_size),
    }
    return {
        "patch_embed.proj": biased(width, 3, c.temporal_patch_size, c.patch_size, c.patch_size),
        "pos_embed": weight(c.num_position_embeddings, width),
        "blocks": [layer] * c.depth,
        "merger.norm": biased(width),
        "merger.linear_fc1": biased(merged, merged),
        "merger.linear_fc2": biased(c.out_hidden_size, merged),
    }


def gemma3(whole: Config) -> Tree:
    c, vision = whole.text_config, whole.vision_config
    width, patch = vision.hidden_size, vision.patch_size
    layer = {
        "layer_norm{1,2}": biased(width),
        "self_attn.{q,k,v,out}_proj": biased(width, width),
        "mlp.fc1": biased(vision.intermediate_size, width),
        "mlp.fc2": biased(width, vision.intermediate_size),
    }
    text = decoder(c, gemma_block(c, self_attn=normed_attention(c), mlp=mlp(c)))
    return {
        "language_model.model": text,
        "vision_tower.vision_model": {
            "embeddings.patch_embedding": biased(width, 3, patch, patch),
            "embeddings.position_embedding": weight((vision.image_size // patch) ** 2, width),
            "encoder.layers": [layer] * vision.num_hidden_layers,
            "post_layernorm": biased(width),
        },
        "multi_modal_projector.mm_input_projection_weight": (width, c.hidden_size),
        "multi_modal_projector.mm_soft_emb_norm": weight(width),
    }


def gemma4(whole: Config) -> Tree:
    c = whole.text_config
    text = decoder(c, [_gemma4_layer(c, index) for index in range(c.num_hidden_layers)])
    if own := c.hidden_size_per_layer_input:
        total = own * c.num_hidden_layers
        text["embed_tokens_per_layer"] = weight(c.vocab_size_per_layer_input, total)
        text["per_layer_model_projection"] = weight(total, c.hidden_size)
        text["per_layer_projection_norm"] = weight(own)
    model = {
        "language_model": text,
        "vision_tower": _gemma4_vision(whole.vision_config),
        "embed_vision.embedding_projection": weight(c.hidden_size, whole.vision_config.hidden_size),
    }
    if audio := whole.audio_config:
        model["audio_tower"] = _gemma4_audio(audio)
        model["embed_audio.embedding_projection"] = weight(c.hidden_size, audio.output_proj_dims)
    return {"model": model}


def _gemma4_layer(c: Config, index: int) -> Tree:
    """Layers that reuse earlier keys and values still store their own projections."""
    width, heads = c.hidden_size, normed_attention(c)
    if c.layer_types[index] == "full_attention":
        count = c.num_global_key_value_heads or c.num_key_value_heads
        heads = normed_attention(Config(c, head_dim=c.global_head_dim, num_key_value_heads=count))
        if c.attention_k_eq_v:
            heads["k_proj"] = heads.pop("{k,v}_proj")
    is_wide = c.use_double_wide_mlp and index >= c.num_hidden_layers - c.num_kv_shared_layers
    layer = gemma_block(c, self_attn=heads, mlp=mlp(c, c.intermediate_size * (2 if is_wide else 1)))
    if own := c.hidden_size_per_layer_input:
        layer |= mlp(c, own, up="per_layer_input_gate", down="per_layer_projection")
        layer["post_per_layer_input_norm"] = weight(width)
    if c.enable_moe_block:
        layer |= {
            "router.proj": weight(c.num_experts, width),
            "router.scale": (width,),
            "router.per_expert_scale": (c.num_experts,),
            "experts": stacked_experts(c),
            "post_feedforward_layernorm_{1,2}": weight(width),
            "pre_feedforward_layernorm_2": weight(width),
        }
    return layer | {"layer_scalar": (1,)}


def _clippable(c: Config, linears: Tree) -> Tree:
    limits = {"{input,output}_{min,max}": ()} if c.use_clipped_linears else {}
    return {name: {"linear": linear} | limits for name, linear in linears.items()}


def _gemma4_vision(c: Config) -> Tree:
    heads = _clippable(c, attention(c)) | {"{q,k}_norm": weight(c.head_dim)}
    layer = gemma_block(c, self_attn=heads, mlp=_clippable(c, mlp(c)))
    return {
        "patch_embedder.input_proj": weight(c.hidden_size, 3 * c.patch_size**2),
        "patch_embedder.position_embedding_table": (2, c.position_embedding_size, c.hidden_size),
        "encoder.layers": [layer] * c.num_hidden_layers,
        "std_{bias,scale}": (c.hidden_size,) if c.standardize else {},
    }


def _gemma4_audio(c: Config) -> Tree:
    width = c.hidden_size
    first, second = c.subsampling_conv_channels
    linears = {
        "feed_forward{1,2}.ffw_layer_1": weight(4 * width, width),
        "feed_forward{1,2}.ffw_layer_2": weight(width, 4 * width),
        "self_attn.{q_proj,k_proj,v_proj,post}": weight(width, width),
        "lconv1d.linear_start": weight(2 * width, width),
        "lconv1d.linear_end": weight(width, width),
    }
    layer = _clippable(c, linears) | {
        "feed_forward{1,2}.{pre,post}_layer_norm": weight(width),
        "self_attn.per_dim_scale": (width // c.num_attention_heads,),
        "self_attn.relative_k_proj": weight(width, width),
        "lconv1d.depthwise_conv1d": weight(width, 1, 5),
        "lconv1d.{pre_layer,conv}_norm": weight(width),
        "norm_{pre_attn,post_attn,out}": weight(width),
    }
    return {
        "subsample_conv_projection": {
            "layer0": {"conv": weight(first, 1, 3, 3), "norm": weight(first)},
            "layer1": {"conv": weight(second, first, 3, 3), "norm": weight(second)},
            "input_proj_linear": weight(width, first // 4 * second),
        },
        "layers": [layer] * c.num_hidden_layers,
        "output_proj": biased(c.output_proj_dims, width),
    }
