"""Adapters as another program would have trained and saved them."""

from __future__ import annotations

from pathlib import Path

import torch

from murmura.swarm.inputs.models.initial import fill_uniform


@torch.no_grad()
def write_adapters(folder: Path, base: Path) -> Path:
    from peft import LoraConfig, get_peft_model
    from transformers import AutoConfig, AutoModelForCausalLM

    targets = ["q_proj", "v_proj", "down_proj"]
    model = get_peft_model(
        AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(base), dtype=torch.float32),
        LoraConfig(r=2, lora_alpha=3, target_modules=targets, task_type="CAUSAL_LM"),
    )
    for name, weight in model.named_parameters():
        if weight.requires_grad:
            fill_uniform(weight, name=name, deviation=0.1, seed=2)
    model.save_pretrained(str(folder))
    return folder
