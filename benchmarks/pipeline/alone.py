"""One process with the whole model and all cores: what `benchmarks.pipeline` compares with. Keeps its activations, as anybody would."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import torch

from benchmarks.workers import answer_line
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.runtime.system.calls import usable_cores


def main(run_file: str, seconds: float) -> None:
    """Train for so long, and print the microbatches a second."""
    torch.set_num_threads(usable_cores())
    from murmura.swarm.pipeline.stage.model import HostedStage
    from murmura.swarm.pipeline.trainer.data import load_dataset

    run = read_run_file(Path(run_file))
    stage = HostedStage(run, 0)
    dataset = load_dataset(run)
    microbatches = run.table.microbatches
    done = 0
    began_s = 0.0
    while not began_s or time.monotonic() < began_s + seconds:
        step, index = divmod(done, microbatches)
        batch = dataset.training_batch(step, index)
        x, targets = (
            torch.frombuffer(tokens, dtype=torch.uint8).view(batch.spec.shape)
            for tokens in (batch.inputs, batch.targets)
        )
        stage.loss(x, targets, count=True)
        done += 1
        if index == microbatches - 1:
            stage.apply_step(stage.gradient() / microbatches, clip_scale=1.0, step=step)
        if not began_s:  # the first one chooses kernels and touches memory
            began_s = time.monotonic()
    answer_line({"microbatches_per_second": (done - 1) / (time.monotonic() - began_s)})


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]))
