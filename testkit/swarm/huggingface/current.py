"""Tiny stand-ins for today's architectures as they are published, all with one tokenizer."""

import torch

from testkit.swarm.huggingface.families import write_tokenizer
from testkit.swarm.huggingface.folders import transformers
from testkit.swarm.huggingface.matrix import CURRENT, ENCODERS, TEXT


def auto_class(name):
    """Return the class that loads all of a checkpoint."""
    has_encoder = name.split()[0] in ENCODERS
    return (
        transformers.AutoModelForImageTextToText
        if has_encoder
        else transformers.AutoModelForCausalLM
    )


def write_current(name, folder):
    kind, ids = name.split()[0], write_tokenizer("smollm2", folder)
    tokens = {"vocab_size": len(ids), "bos_token_id": None, "pad_token_id": ids["<|endoftext|>"]}
    values = TEXT | tokens | {"eos_token_id": ids["<|im_end|>"]} | CURRENT[name]
    if kind == "gemma4":
        values["vocab_size_per_layer_input"] = len(ids)
    if kind in ("mamba", "granitemoehybrid"):
        del values["head_dim"]
    if kind == "mamba":
        del (
            values["num_attention_heads"],
            values["num_key_value_heads"],
            values["intermediate_size"],
        )
    if kind in ENCODERS:
        values = {"text_config": values, "vision_config": dict(ENCODERS[kind])}
    with torch.random.fork_rng():
        torch.manual_seed(0)
        auto_class(name).from_config(transformers.CONFIG_MAPPING[kind](**values)).save_pretrained(
            folder
        )
    return folder
