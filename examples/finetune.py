"""Fine-tune a language model with LoRA and the Trainer, each peer on its own text.

    python finetune.py MODEL TEXT                      starts a run and prints an invite
    python finetune.py MODEL TEXT --join murmura1...   joins it

MODEL is a directory written by `save_pretrained`, or a model name on the Hugging Face Hub.
All peers finish with the same adapter and save it to OUTPUT.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import murmura

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
parser.add_argument("model", metavar="MODEL")
parser.add_argument("text", metavar="TEXT", type=Path, help="plain text file (never uploaded)")
parser.add_argument("--join", metavar="INVITE")
parser.add_argument("--output", default="adapter", help="output directory for the adapter")
parser.add_argument("--steps", type=int, default=300, help="number of steps in a new run")
parser.add_argument("--shared", action="store_true", help="divide --steps among all peers")
parser.add_argument("--batch", type=int, default=4)
parser.add_argument("--context", type=int, default=256, help="sequence length in tokens")
parser.add_argument("--friends", type=int, default=0, help="wait for this many other peers")
parser.add_argument("--listen", default="/ip4/0.0.0.0/tcp/0")
options = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(options.model)
tokens = tokenizer(options.text.read_text(), return_tensors="pt", verbose=False).input_ids[0]
rows = tokens[: len(tokens) // options.context * options.context].view(-1, options.context)
if not len(rows):
    parser.error(f"{options.text} has {len(tokens)} tokens, fewer than --context")

whole = AutoModelForCausalLM.from_pretrained(options.model)
model = get_peft_model(whole, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"))

strategy = None
if options.friends and options.shared:
    strategy = murmura.DiLoCo(peers_to_start=1 + options.friends)
elif options.friends:
    strategy = murmura.DiLoCo(
        local_steps=10, outer_rate=1.0, outer_momentum=0.0, peers_to_start=1 + options.friends
    )
together = murmura.TrainerCallback(
    options.join,
    strategy=strategy,
    total_steps="auto" if options.shared else None,
    listen=(options.listen,),
)
arguments = TrainingArguments(
    output_dir=options.output,
    max_steps=options.steps,
    per_device_train_batch_size=options.batch,
    learning_rate=2e-4,
    lr_scheduler_type="cosine",
    use_cpu=not torch.accelerator.is_available(),  # lets torchrun's ranks share the model on CPUs
    ddp_find_unused_parameters=False,
    logging_steps=10,
    save_strategy="no",
    report_to=[],
)
trainer = Trainer(
    model,
    arguments,
    train_dataset=[{"input_ids": row, "labels": row} for row in rows],
    callbacks=[together],
)
trainer.train()
trainer.save_model()  # load it with PeftModel.from_pretrained
if trainer.is_world_process_zero():
    tokenizer.save_pretrained(options.output)
    print(f"the adapter is in {options.output}")
trainer.accelerator.end_training()  # ranks should close their process group before they exit
