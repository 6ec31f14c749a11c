"""Tune a chat model on preferences with TRL's DPOTrainer, each peer on its own pairs.

    python dpo.py MODEL PAIRS                      starts a run and prints an invite
    python dpo.py MODEL PAIRS --join murmura1...   joins it

PAIRS is a JSONL file whose rows have the strings "prompt", "chosen" and "rejected".
All peers finish with the same LoRA adapter and save it to OUTPUT. Needs `pip install trl`.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import DPOConfig, DPOTrainer

import murmura

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
parser.add_argument("model", metavar="MODEL")
parser.add_argument("pairs", metavar="PAIRS", type=Path, help="JSONL file (never uploaded)")
parser.add_argument("--join", metavar="INVITE")
parser.add_argument("--output", default="adapter", help="output directory for the adapter")
parser.add_argument("--steps", type=int, default=100, help="number of steps in a new run")
parser.add_argument("--batch", type=int, default=4, help="pairs per step and device")
parser.add_argument("--rate", type=float, default=1e-4, help="learning rate")
parser.add_argument("--friends", type=int, default=0, help="wait for this many other peers")
parser.add_argument("--listen", default="/ip4/0.0.0.0/tcp/0")
options = parser.parse_args()

lines = options.pairs.read_text("utf-8-sig").split("\n")
pairs = [
    {
        "prompt": [{"role": "user", "content": row["prompt"]}],
        "chosen": [{"role": "assistant", "content": row["chosen"]}],
        "rejected": [{"role": "assistant", "content": row["rejected"]}],
    }
    for row in map(json.loads, filter(str.strip, lines))
]

strategy = murmura.DiLoCo(
    local_steps=5, outer_rate=1.0, outer_momentum=0.0, peers_to_start=1 + options.friends
)
together = murmura.TrainerCallback(
    options.join, strategy=None if options.join else strategy, listen=(options.listen,)
)
has_gpu = torch.cuda.is_available()
trainer = DPOTrainer(
    AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32),
    args=DPOConfig(
        output_dir=options.output,
        max_steps=options.steps,
        per_device_train_batch_size=options.batch,
        learning_rate=options.rate,
        use_cpu=not has_gpu,
        bf16=has_gpu and torch.cuda.is_bf16_supported(),
        gradient_checkpointing=has_gpu,
        ddp_find_unused_parameters=False,
        logging_steps=5,
        save_strategy="no",
        report_to=[],
    ),
    train_dataset=Dataset.from_list(pairs),
    processing_class=AutoTokenizer.from_pretrained(options.model),
    peft_config=LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"),
    callbacks=[together],
)
trainer.train()
trainer.save_model()  # load it with PeftModel.from_pretrained
if trainer.is_world_process_zero():
    print(f"the adapter is in {options.output}")
