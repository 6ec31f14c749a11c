"""Print validation losses: `python -m murmura.node.demo.scenarios.collective.tested_process RUN MODEL...`."""

from __future__ import annotations

import dataclasses
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file

from murmura.node.demo.comparison_process import tell
from murmura.node.demo.scenarios.collective.reference_process import HELD_OUT, loss_of
from murmura.node.run.file import read_run_file
from murmura.swarm.learner.task import open_task

if __name__ == "__main__":
    _, run_path, *models = sys.argv
    torch.set_num_threads(2)
    run = read_run_file(Path(run_path))
    run = dataclasses.replace(
        run, training=dataclasses.replace(run.training, evaluation_samples=HELD_OUT)
    )
    task = open_task(run)
    tell({"losses": [loss_of(run, task, load_file(model)) for model in models]})
