"""The baseline: the same run in one process."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import torch

from murmura.node.commands.demo.comparison_process import tell_doing, tell_progress
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec, TextSpec
from murmura.swarm.inputs.data.legacy.sampler import Dataset
from murmura.swarm.inputs.data.legacy.text import read_run_text
from murmura.swarm.inputs.data.sequences import TokenBatch
from murmura.swarm.pipeline.reference import held_out_loss, parameter_difference, train_reference
from murmura.swarm.pipeline.trainer.data import dataset_of
from murmura.swarm.results.export.single_file import load_model, sample
from murmura.swarm.runtime.system.calls import usable_cores

_PROMPT: Final = b"def "
_SAMPLE_BYTES: Final = 400
_TEMPERATURE: Final = 0.7
"""Slightly low, since a model trained on 400,000 bytes gives better samples from likelier tokens."""


class WitnessedDataset(Dataset):
    """Records the sampled microbatches, which the swarm must have counted."""

    def __init__(self, text: bytes, **numbers: Any) -> None:
        super().__init__(text, **numbers)
        self.drawn: dict[int, list[int]] = {}

    def training_batch(self, step: int, index: int) -> TokenBatch:
        self.drawn.setdefault(step + 1, []).append(index)
        return super().training_batch(step, index)


def compare(run: RunSpec, models: list[Path]) -> dict[str, Any]:
    """Return the fields of a `Comparison`."""

    def on_step(step: int, loss: float) -> None:
        tell_progress(f"one process: step {step}/{run.training.steps}, loss {loss:.3f}")

    torch.set_num_threads(usable_cores())
    tell_doing("the same model on the same batches, in one process on all cores")
    dataset = dataset_of(read_run_text(run.data.require(TextSpec)).data, run, WitnessedDataset)
    reference = train_reference(run, dataset, on_step=on_step)
    _, module = load_model(models[0])
    found = dict(module.named_parameters())
    text = sample(
        module,
        _PROMPT,
        length=_SAMPLE_BYTES,
        seed=run.seed,
        context=pipeline_of(run).model.context,
        temperature=_TEMPERATURE,
    )
    return {
        "initial_loss": reference.held_out[0],
        "final_loss": held_out_loss(module, run, dataset),
        "reference_loss": reference.held_out[pipeline_of(run).steps],
        "parameter_difference": parameter_difference(found, reference.parameters),
        "reference_tokens_per_second": reference.tokens_per_second,
        "parameters": sum(tensor.numel() for tensor in reference.parameters.values()),
        "trained_on": dataset.drawn,
        "sample": text.decode("utf-8", "replace"),
    }
