"""Print validation losses: `python -m murmura.node.commands.demo.scenarios.collective.tested_process RUN MODEL...`."""

from __future__ import annotations

import sys
from pathlib import Path

import torch

from murmura.node.commands.demo.baseline import HELD_OUT, exported_module, with_training
from murmura.node.commands.demo.comparison_process import tell
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.training.learner.task import open_task

if __name__ == "__main__":
    _, run_path, *models = sys.argv
    torch.set_num_threads(2)
    run = with_training(read_run_file(Path(run_path)), evaluation_samples=HELD_OUT)
    task = open_task(run)
    modules = (exported_module(run, task, Path(model)) for model in models)
    tell({"losses": [task.evaluate(module).loss for module in modules]})
