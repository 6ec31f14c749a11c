"""TRL's `DPOTrainer` with a run's settings, and the comparison of its first gradient with ours."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from torch import Tensor, nn
from transformers import AutoTokenizer
from trl import DPOConfig, DPOTrainer

from benchmarks.tasks.rows import Row
from benchmarks.tasks.scoring import example
from murmura.protocols.run import AdamWSpec, RunSpec
from murmura.swarm.inputs.data.corpus.split import as_corpus
from murmura.swarm.training.learner.task import Task, open_task


def train(run: RunSpec, rows: Sequence[Row], output: Path) -> None:
    """Train on the rows that the run does not hold out, and save the adapters."""
    task = open_task(run)
    trainer = _trainer(run, _rows_at(task, run, rows, len(as_corpus(task.text).training)), output)
    with redirect_stdout(sys.stderr):
        trainer.train()
    trainer.save_model()


def gradient_error(run: RunSpec, rows: Sequence[Row], output: Path) -> float:
    """Return the relative difference of the first gradients, from the same rows and adapters."""
    task = open_task(run)
    size = run.training.batch
    module: Any = task.build(run.seed)
    module.fuse()
    for part in task.batch_at(range(size)).parts(None):
        torch.autograd.backward(task.loss(module, part) * len(part.x) / size)
    trainer = _trainer(run, _rows_at(task, run, rows, size), output)
    network = trainer.model.base_model.model
    network.load_state_dict(_trained(module.network), strict=False)
    trainer.model.train()
    trainer.compute_loss(trainer.model, next(iter(trainer.get_train_dataloader()))).backward()
    ours, theirs = _gradient(module.network), _gradient(network)
    return float((ours - theirs).norm() / theirs.norm())


def _trained(network: nn.Module) -> dict[str, Any]:
    return {name: weight for name, weight in network.named_parameters() if weight.requires_grad}


def _gradient(network: nn.Module) -> Tensor:
    return torch.cat(
        [weight.grad.flatten() for _, weight in sorted(_trained(network).items())]
    ).double()


def _rows_at(task: Task, run: RunSpec, rows: Sequence[Row], count: int) -> list[Row]:
    """Return the rows that the run trains on first."""
    corpus = as_corpus(task.text)
    starts = sorted((*corpus.training["start"], *corpus.validation["start"]))
    by_start = dict(zip(starts, rows, strict=True))
    return [by_start[start] for start in corpus.training_at(range(count), run.seed)["start"]]


def _trainer(run: RunSpec, rows: Sequence[Row], output: Path) -> Any:
    """Prompts are rendered first, or TRL would also train on the newline after the stop token."""
    tokenizer = AutoTokenizer.from_pretrained(run.model.folder)

    def rendered(row: Row) -> Row:
        messages = example(row["prompt"], "", row.get("system", ""))["prompt"]
        prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
        return {"prompt": prompt, "chosen": row["chosen"], "rejected": row["rejected"]}

    lora = run.model.lora
    optimizer = run.optimizer
    assert lora is not None
    assert isinstance(optimizer, AdamWSpec)
    decay_steps = round(optimizer.decay_share * (run.training.steps - optimizer.warmup_steps))
    config = DPOConfig(
        output_dir=str(output),
        model_init_kwargs={"dtype": torch.float32},
        use_cpu=True,
        bf16=False,
        activation_checkpointing=False,
        beta=run.training.beta,
        max_steps=run.training.steps,
        per_device_train_batch_size=run.training.batch,
        learning_rate=optimizer.lr,
        adam_beta2=optimizer.beta2,
        weight_decay=optimizer.weight_decay,
        warmup_steps=optimizer.warmup_steps,
        lr_scheduler_type="warmup_stable_decay",
        lr_scheduler_kwargs={"num_decay_steps": decay_steps, "decay_type": "linear"},
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    return DPOTrainer(
        run.model.folder,
        args=config,
        processing_class=tokenizer,
        train_dataset=Dataset.from_list(list(map(rendered, rows))),
        peft_config=LoraConfig(
            r=lora.rank, lora_alpha=lora.alpha, target_modules="all-linear", task_type="CAUSAL_LM"
        ),
    )
