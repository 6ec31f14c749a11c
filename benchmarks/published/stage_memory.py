"""The peak memory of a mixture's first stage, against its forecast.

Each stage runs in a new process, whose allocator returns freed tensors at once, as a daemon that
is short of memory does. Linux only.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import torch

from benchmarks.loopback import create_run
from benchmarks.memory.watching import peak_bytes
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.swarm.inputs.huggingface.quantization import bitsandbytes
from murmura.swarm.pipeline.planning.forecast import forecast
from murmura.swarm.pipeline.stage.model import open_stage
from murmura.swarm.pipeline.stage.parts import parameter_specs
from murmura.swarm.runtime.state.snapshot import Packed
from murmura.swarm.runtime.system.readings import resident_bytes

_SETTINGS: Final = ("--lora 4 --context 64", "--lora 16 --context 512")


def figures(folder: Path, *models: Path) -> dict[str, Any]:
    text = folder / "text.txt"
    text.write_text("".join(f"{n} and {n} make {2 * n}.\n" for n in range(10_000)))
    stages = {}
    for model in models:
        for settings in _SETTINGS:
            options = f"--stages 2 --base-bits 4 --tflops 0.05 {settings}".split()
            run_file = create_run(folder / "stage.toml", text, "--model", model, *options)
            environ = {**os.environ, "MALLOC_MMAP_THRESHOLD_": "100000", "OMP_NUM_THREADS": "1"}
            printed = subprocess.check_output(
                [sys.executable, "-m", __name__, run_file], env=environ
            )
            stages[f"{model.name} {settings}"] = json.loads(printed)
    errors = (abs(stage["peak_mb"] / stage["forecast_mb"] - 1) for stage in stages.values())
    return {"stage_forecast_error": max(errors), "stages": stages}


def _measure(run_file: Path) -> dict[str, int]:
    """Take a step, and then train while a copy of the state waits to be written."""
    run = read_run_file(run_file)
    # A node's forecast counts the libraries separately, so load them first.
    parameter_specs(run, 0)
    bitsandbytes()
    idle = resident_bytes()
    stage = open_stage(run, 0, "cpu")
    Path("/proc/self/clear_refs").write_text("5")
    tokens = torch.randint(
        1, 256, (pipeline_of(run).sequences, run.model.context), dtype=torch.int32
    )
    copies = []
    for step in range(2):
        stage.backward(tokens, torch.randn_like(stage.forward(tokens)), count=True)
        stage.apply_step(stage.gradient().clone(), clip_scale=1.0, step=step)
        copies.append(Packed.of(stage.state(), run_file.parent))
    expected = forecast(run)[0]
    return {
        "peak_mb": (peak_bytes(os.getpid()) - idle) // 10**6,
        "forecast_mb": (expected.memory_bytes + expected.activation_bytes_min) // 10**6,
    }


if __name__ == "__main__":
    print(json.dumps(_measure(Path(sys.argv[1]))))
