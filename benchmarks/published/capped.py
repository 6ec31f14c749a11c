"""`murmura train` tunes a model under a memory cap below its weights, beside the same job without one.

The kernel enforces the cap through a control group below this process's, which needs root or a
delegated group. The two jobs run at the same time, on one thread each.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import torch
from safetensors.torch import load_file

from benchmarks.finetune.data import copy_rows
from benchmarks.loopback import LOCAL, USUAL
from benchmarks.real_models.models import model_folder
from murmura.node.machine.control.local import MURMURA
from murmura.node.machine.host.container import group_folders
from murmura.swarm.inputs.model_files.folder import ADAPTER_WEIGHTS, weight_files
from murmura.swarm.runtime.hosting.device import relative_error
from testkit.patience import until

MODEL: Final = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
AT_LEAST: Final[dict[str, float]] = {}
AT_MOST: Final = {"cap_to_weights": 0.9, "adapter_difference": 0.01}
_CAP_BYTES: Final = 2560 << 20
_ROWS: Final = 12
_OPTIONS: Final = (
    "--lora",
    "16",
    "--base-bits",
    "16",
    "--teach",
    "skill",
    "--passes",
    "1",
    "--batch",
    "2",
    "--no-cpu-bfloat16",
)
"""The jobs' microbatches differ, and in bfloat16 their rounding would hide a small fault."""


def figures(folder: Path, data: Path) -> dict[str, Any]:
    copy_rows(data / "train.jsonl", folder / "data", _ROWS)
    base = model_folder(MODEL)
    with _capped_group() as group, ThreadPoolExecutor() as pool:
        enter = ("sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(group))
        jobs = (
            pool.submit(_train, folder, "capped", base, enter),
            pool.submit(_train, folder, "free", base, ()),
        )
        capped_s, free_s = (job.result() for job in jobs)
    capped, free = (_adapters(folder / name) for name in ("capped", "free"))
    return {
        "cap_to_weights": _CAP_BYTES / sum(path.stat().st_size for path in weight_files(base)),
        "speed_to_uncapped": free_s / capped_s,
        "adapter_difference": relative_error([capped], [free]),
        "job_seconds": {"capped": round(capped_s), "free": round(free_s)},
        "model": MODEL,
    }


def _train(folder: Path, name: str, base: Path, prefix: tuple[str, ...]) -> float:
    """Return the seconds from the command to its exit."""
    options = (*_OPTIONS, "--output", folder / name, *LOCAL, *USUAL)
    started_s = time.monotonic()
    subprocess.run(
        [*prefix, *MURMURA, "train", folder / "data", "--model", base, *options],
        env={**os.environ, "MURMURA_STATE_DIR": str(folder / f"{name}-state")},
        stdin=subprocess.DEVNULL,
        stdout=sys.stderr,
        check=True,
    )
    return time.monotonic() - started_s


def _adapters(export: Path) -> torch.Tensor:
    """Return the second matrices, which start at zero, as one vector."""
    tensors = load_file(export / ADAPTER_WEIGHTS)
    return torch.cat([tensors[name].flatten() for name in sorted(tensors) if "lora_B" in name])


@contextmanager
def _capped_group() -> Iterator[Path]:
    limits = "memory.max", "memory.limit_in_bytes"
    own = next(f for f in group_folders("memory") if any((f / name).exists() for name in limits))
    (group := own / f"murmura-{os.getpid()}").mkdir()
    try:
        next(group / name for name in limits if (group / name).exists()).write_text(str(_CAP_BYTES))
        yield group
    finally:
        # A node's helper processes end just after it.
        until(lambda: not (group / "cgroup.procs").read_text())
        group.rmdir()
