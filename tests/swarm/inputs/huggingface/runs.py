"""Runs of a tiny pretrained model."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import torch

from murmura.protocols.run import HuggingFaceSpec, RunSpec, TrainingSpec
from murmura.protocols.run.spec import run_from_plain
from murmura.swarm.inputs.huggingface.opening import describe
from testkit.swarm.huggingface.folders import VOCABULARY
from tests.swarm.inputs.data.legacy.documents import documents

TOKENS = torch.randint(3, VOCABULARY, (2, 24), generator=torch.Generator().manual_seed(0))


def run_with(model: Path, letters: Path, *, rank: int = 0, **training: Any) -> RunSpec:
    spec, _ = describe(model, rank=rank)
    return RunSpec(
        name="letters",
        mode="collective",
        data=documents(letters),
        model=dataclasses.replace(spec, context=16),
        training=TrainingSpec(batch=8, **training),
        table=run_from_plain(
            {
                "name": "x",
                "mode": "collective",
                "data": {"kind": "digits"},
                "model": {"kind": "mlp"},
            }
        ).table,
    )


def spec_of(run: RunSpec) -> HuggingFaceSpec:
    assert isinstance(run.model, HuggingFaceSpec)
    return run.model
