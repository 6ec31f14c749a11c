"""What a user would write instead of `murmura run`: by default one pass, validated before and after.

Arguments: the model, a JSON file with the examples and settings, and the directory for the adapters.
It imports nothing of Murmura, whose start would count against it.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer


def main(model: str, job_file: str, output: str) -> None:
    job = json.loads(Path(job_file).read_text())
    validates = bool(job["validation"])  # a table of facts has no rows to spare
    torch.set_num_threads(1)
    has_bfloat16 = any(map(torch.cpu.get_capabilities().get, ("avx512_bf16", "amx_bf16")))
    # On a CPU, padded batches of long rows, checkpointing and emulated bfloat16 are all slower.
    config = SFTConfig(
        output_dir=output,
        model_init_kwargs={"dtype": torch.bfloat16 if has_bfloat16 else torch.float32},
        use_cpu=True,
        bf16=has_bfloat16,
        activation_checkpointing=False,
        per_device_eval_batch_size=1,
        eval_strategy="epoch" if validates else "no",
        eval_on_start=validates,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        **{"num_train_epochs": 1, "per_device_train_batch_size": 1} | job["settings"],
    )
    trainer = SFTTrainer(
        model,
        args=config,
        train_dataset=Dataset.from_list(job["training"]),
        eval_dataset=Dataset.from_list(job["validation"]) if validates else None,
        peft_config=LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM", **job["lora"]),
    )
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main(*sys.argv[1:])
