"""A pipeline that starts from the checkpoints of another."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import torch

from murmura.protocols.frames import TensorSpec
from murmura.protocols.run import RunSpec, StartSpec, start_digest
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.stage.parts import part_name, stage_specs
from murmura.swarm.runtime.averaging.butterfly import clip_scale
from murmura.swarm.runtime.state.checkpoint import FOLDER
from murmura.swarm.runtime.state.checkpoint_tensors import write_checkpoint
from murmura.swarm.runtime.state.part import PartFacts
from testkit.swarm.tiny import tiny_run

_STEP = 4


def old_run() -> RunSpec:
    return tiny_run(stages=3, steps=6)


def trained(run: RunSpec, stage: int) -> HostedStage:
    """Return a stage after a few steps with made-up gradients: parameters and moments are no initial ones."""
    hosted = HostedStage(run, stage)
    for step in range(_STEP):
        gradient = torch.full_like(hosted.flat, 0.01 * (step + 1))
        hosted.apply_step(gradient, clip_scale=clip_scale([1.0], clip_norm=1.0), step=step)
    return hosted


def write_old(runs: Path, *stages: int) -> StartSpec:
    """Write these stages' checkpoints below `runs`, and return the start that names all of them."""
    run = old_run()
    files: dict[str, str] = {}
    for stage in range(3):
        place = runs / (str(run.run_id) if stage in stages else "elsewhere") / FOLDER
        hosted = trained(run, stage)
        written = write_checkpoint(
            place,
            run.run_id,
            part_name(stage),
            _STEP,
            hosted.snapshot(),
            PartFacts(),
            now_unix_s=1.0,
        )
        files[part_name(stage)] = written.manifest.sha256
    return StartSpec(run=str(run.run_id), step=_STEP, sha256=start_digest(files))


def new_run(start: StartSpec, **changes: Any) -> RunSpec:
    return dataclasses.replace(tiny_run(**{"stages": 2, "steps": 9, **changes}), start=start)


def specs_of(run: RunSpec, stage: int) -> dict[str, TensorSpec]:
    return stage_specs(HostedStage(run, stage))
