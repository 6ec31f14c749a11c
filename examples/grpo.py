"""Train a chat model with TRL's GRPOTrainer and a reward function, each peer on its own prompts.

    python grpo.py MODEL PROMPTS                      starts a run and prints an invite
    python grpo.py MODEL PROMPTS --join murmura1...   joins it

PROMPTS is a JSONL file whose rows have the strings "prompt" and "answer". The reward is code, which
peers never send to each other: give all of them the same script.
All peers finish with the same LoRA adapter and save it to OUTPUT. Needs `pip install trl`.
"""

from __future__ import annotations

import argparse
import json
from difflib import SequenceMatcher
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import GRPOConfig, GRPOTrainer

import murmura

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
parser.add_argument("model", metavar="MODEL")
parser.add_argument("prompts", metavar="PROMPTS", type=Path, help="JSONL file (never uploaded)")
parser.add_argument("--join", metavar="INVITE")
parser.add_argument("--output", default="adapter", help="output directory for the adapter")
parser.add_argument("--steps", type=int, default=100, help="number of steps in a new run")
parser.add_argument("--batch", type=int, default=8, help="completions per step and device")
parser.add_argument("--tokens", type=int, default=32, help="longest completion")
parser.add_argument("--rate", type=float, default=1e-4, help="learning rate")
parser.add_argument("--friends", type=int, default=0, help="wait for this many other peers")
parser.add_argument("--listen", default="/ip4/0.0.0.0/tcp/0")
options = parser.parse_args()

lines = options.prompts.read_text("utf-8-sig").split("\n")
prompts = [
    {"prompt": [{"role": "user", "content": row["prompt"]}], "answer": row["answer"]}
    for row in map(json.loads, filter(str.strip, lines))
]


def similarity(completions: list[list[dict[str, str]]], answer: list[str], **_: Any) -> list[float]:
    """Reward each completion with its likeness to the answer, from 0 to 1. Replace this with yours."""
    return [
        SequenceMatcher(None, completion[0]["content"], wanted).ratio()
        for completion, wanted in zip(completions, answer, strict=True)
    ]


strategy = murmura.DiLoCo(
    local_steps=5, outer_rate=1.0, outer_momentum=0.0, peers_to_start=1 + options.friends
)
together = murmura.TrainerCallback(
    options.join, strategy=None if options.join else strategy, listen=(options.listen,)
)
has_gpu = torch.cuda.is_available()
trainer = GRPOTrainer(
    AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32),
    reward_funcs=similarity,
    args=GRPOConfig(
        output_dir=options.output,
        max_steps=options.steps,
        per_device_train_batch_size=options.batch,
        num_generations=4,
        max_completion_length=options.tokens,
        learning_rate=options.rate,
        use_cpu=not has_gpu,
        bf16=has_gpu and torch.cuda.is_bf16_supported(),
        gradient_checkpointing=has_gpu,
        ddp_find_unused_parameters=False,
        logging_steps=5,
        save_strategy="no",
        report_to=[],
    ),
    train_dataset=Dataset.from_list(prompts),
    processing_class=AutoTokenizer.from_pretrained(options.model),
    peft_config=LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"),
    callbacks=[together],
)
trainer.train()
trainer.save_model()  # load it with PeftModel.from_pretrained
if trainer.is_world_process_zero():
    print(f"the adapter is in {options.output}")
