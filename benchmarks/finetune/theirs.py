"""TRL's `SFTTrainer` with the hyperparameters of a Murmura run."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import TrainerCallback
from trl import SFTConfig, SFTTrainer

from benchmarks.finetune.data import Example
from murmura.protocols.run import AdamWSpec, HuggingFaceSpec, RunSpec
from murmura.swarm.inputs.data.corpus.order import sample_at
from murmura.swarm.inputs.huggingface.causal_lm import PREFIX
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.runtime.hosting.schedule import learning_rate

LOSS_TYPE: Final = "nll"
"""TRL's only cross-entropy loss: `chunked_nll` is an alias, and `dft` is another objective."""
_SWEEP_EXAMPLES: Final = 8


class _StepTimer(TrainerCallback):  # type: ignore[misc]  # transformers is not type-checked
    def __init__(self) -> None:
        self.seconds = 0.0
        self._started_s = 0.0

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self._started_s = time.perf_counter()

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.seconds += time.perf_counter() - self._started_s


def timed_train(trainer: SFTTrainer) -> float:
    """Train, and return the seconds spent in training steps."""
    timer = _StepTimer()
    trainer.add_callback(timer)
    trainer.train()
    return timer.seconds


def sweep(run: RunSpec, examples: list[Example], folder: Path) -> dict[int, float]:
    """Return the examples per second at each microbatch size, for one step on the same examples."""

    def speed(count: int, microbatch: int) -> float:
        one_step = replace(run, training=replace(run.training, batch=count, steps=1))
        return count / timed_train(build_trainer(one_step, examples[:count], microbatch, folder))

    speed(2, 1)  # warmup
    count = min(run.training.batch, _SWEEP_EXAMPLES)
    sizes = (size for size in range(1, count + 1) if count % size == run.training.batch % size == 0)
    return {size: speed(count, size) for size in sizes}


def build_trainer(
    run: RunSpec, examples: list[Example], microbatch: int, folder: Path
) -> SFTTrainer:
    """Return a trainer for the untuned model. Its `save_model` writes to `folder`."""
    model = run.model
    optimizer = run.optimizer
    steps = run.training.steps
    assert isinstance(model, HuggingFaceSpec)
    assert isinstance(optimizer, AdamWSpec)
    assert model.lora is not None
    config = SFTConfig(
        output_dir=str(folder),
        model_init_kwargs={"dtype": torch.float32},
        use_cpu=True,
        bf16=False,
        activation_checkpointing=False,
        completion_only_loss=True,
        loss_type=LOSS_TYPE,
        max_length=model.context,
        max_steps=steps,
        per_device_train_batch_size=microbatch,
        gradient_accumulation_steps=run.training.batch // microbatch,
        learning_rate=optimizer.lr,
        adam_beta1=optimizer.beta1,
        adam_beta2=optimizer.beta2,
        adam_epsilon=optimizer.eps,
        weight_decay=optimizer.weight_decay,
        max_grad_norm=optimizer.clip_norm,
        train_sampling_strategy="sequential",
        save_strategy="no",
        logging_steps=1,
        report_to="none",
        disable_tqdm=True,
    )
    lora = LoraConfig(
        r=model.lora.rank,
        lora_alpha=model.lora.alpha,
        target_modules=list(model.lora.targets),
        task_type="CAUSAL_LM",
    )
    # With the daemon's order and initial adapters, the ratio compares trainers rather than seeds.
    examples = [
        examples[sample_at(at, len(examples), str(run.seed))] for at in range(len(examples))
    ]
    trainer = SFTTrainer(
        model.folder, args=config, train_dataset=Dataset.from_list(examples), peft_config=lora
    )
    for name, initial in build_stage(model, 1, 0, run.seed).named_parameters():
        if initial.requires_grad:
            trainer.model.get_base_model().get_parameter(name.removeprefix(PREFIX)).data.copy_(
                initial.data
            )
    # The library's own warmup starts at a rate of zero, which would cost TRL one step.
    trainer.lr_scheduler = torch.optim.lr_scheduler.LambdaLR(
        trainer.create_optimizer(),
        lambda step: learning_rate(optimizer, step=step, steps=steps) / optimizer.lr,
    )
    return trainer
