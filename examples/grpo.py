"""Train a chat model with TRL's GRPOTrainer and a reward function, each peer on its own prompts.

    python grpo.py MODEL PROMPTS                      starts a run and prints an invite
    python grpo.py MODEL PROMPTS --join murmura1...   joins it

PROMPTS is a JSONL file whose rows have a "prompt" and an "answer". The reward is code, which peers
never send to each other: give all of them the same script.
The peers share the steps, finish with the same LoRA adapter, and save it to OUTPUT. After an
interruption, the same command resumes from a checkpoint there. Needs `pip install trl`.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
from decimal import Decimal
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import GRPOConfig, GRPOTrainer

import murmura

NUMBER = re.compile(r"(?:(?<!\w)-)?\d+(?:,\d{3})*(?:\.\d+)?")


def is_right(text: str, answer: str) -> bool:
    """Tell whether a text's last number, or else its last words, are the answer."""
    if NUMBER.fullmatch(answer):
        found = [Decimal(each.replace(",", "")) for each in (answer, *NUMBER.findall(text)[-1:])]
        return found[1:] == found[:1]
    words, wanted = (re.findall(r"\w+", each.casefold()) for each in (text, answer))
    return words[-len(wanted) :] == wanted


def accuracy(completions: list[list[dict[str, str]]], answer: list[str], **_: Any) -> list[float]:
    """Reward a right completion with 1, and any other with 0. Replace this with your reward."""
    pairs = zip(completions, answer, strict=True)
    return [float(is_right(completion[0]["content"], wanted)) for completion, wanted in pairs]


class Together(murmura.TrainerCallback):
    """A group averages away the noise of its members' steps, so they can take larger ones."""

    def on_pre_optimizer_step(self, args: Any, *more: Any, optimizer: Any, **named: Any) -> None:
        super().on_pre_optimizer_step(args, *more, optimizer=optimizer, **named)
        members = 1 + (self.attached.peers if self.attached else 0)
        for group in optimizer.param_groups:
            group["lr"] = args.learning_rate * members**0.5


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("model", metavar="MODEL")
    parser.add_argument("prompts", metavar="PROMPTS", type=Path, help="JSONL file (never uploaded)")
    parser.add_argument("--join", metavar="INVITE")
    parser.add_argument("--output", default="adapter", help="output directory for the adapter")
    parser.add_argument("--steps", type=int, default=100, help="steps of all peers in a new run")
    parser.add_argument("--batch", type=int, default=8, help="completions per step and device")
    parser.add_argument("--tokens", type=int, default=32, help="longest completion")
    parser.add_argument("--rate", type=float, default=1e-4, help="learning rate of a lone peer")
    parser.add_argument("--friends", type=int, default=0, help="wait for this many other peers")
    parser.add_argument("--listen", default="/ip4/0.0.0.0/tcp/0")
    return parser.parse_args()


def read_prompts(path: Path) -> Any:
    """Hold out a tenth of the rows, and at most 256."""
    lines = path.read_text("utf-8-sig").split("\n")
    rows = [
        {
            "prompt": [{"role": "user", "content": row["prompt"]}],
            "answer": str(row["answer"]).strip(),
        }
        for row in map(json.loads, filter(str.strip, lines))
    ]
    return Dataset.from_list(rows).train_test_split(min(256, 1 + len(rows) // 10), seed=0)


def main() -> None:
    options = parse_options()
    prompts = read_prompts(options.prompts)
    checkpoints = Path(options.output, "checkpoints")
    strategy = murmura.DiLoCo(codec="e3m0", peers_to_start=1 + options.friends)
    together = Together(
        options.join,
        strategy=None if options.join else strategy,
        total_steps="auto",
        listen=(options.listen,),
    )
    has_gpu = torch.cuda.is_available()
    has_bfloat16 = has_gpu and torch.cuda.is_bf16_supported(including_emulation=False)
    dtype = torch.bfloat16 if has_bfloat16 else torch.float32
    trainer = GRPOTrainer(
        AutoModelForCausalLM.from_pretrained(options.model, dtype=dtype),
        reward_funcs=accuracy,
        args=GRPOConfig(
            output_dir=str(checkpoints),
            max_steps=options.steps,
            per_device_train_batch_size=options.batch,
            per_device_eval_batch_size=options.batch,
            num_generations=4,
            max_completion_length=options.tokens,
            learning_rate=options.rate,
            lr_scheduler_type="constant",
            use_cpu=not has_gpu,
            bf16=has_bfloat16,
            gradient_checkpointing=has_gpu,
            ddp_find_unused_parameters=False,
            eval_on_start=True,
            logging_steps=5,
            save_steps=20,
            save_total_limit=1,
            report_to=[],
        ),
        train_dataset=prompts["train"],
        eval_dataset=prompts["test"],
        processing_class=AutoTokenizer.from_pretrained(options.model),
        peft_config=LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"),
        callbacks=[together],
    )
    trainer.train(resume_from_checkpoint=any(checkpoints.glob("checkpoint-*")))
    trainer.save_model(options.output)  # load it with PeftModel.from_pretrained
    trainer.evaluate()
    if trainer.is_world_process_zero():
        scores = [log["eval_reward"] for log in trainer.state.log_history if "eval_reward" in log]
        print(f"held-out reward: {scores[0]:.3f} at the start, {scores[-1]:.3f} now")
        if together.attached and together.attached.finished:
            shutil.rmtree(checkpoints)
        print(f"the adapter is in {options.output}")


if __name__ == "__main__":
    main()
