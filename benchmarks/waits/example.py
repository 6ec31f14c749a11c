"""The README's job, in this checkout and in the released one. Needs git."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from benchmarks.waits.timing import Command

_RELEASED: Final = "be1a9979"
_ROOT: Final = Path(__file__).parents[2]


def figures(folder: Path, model: Path) -> dict[str, float]:
    """Both train at the same time, on a core each, so that they meet the same noise."""
    (source := folder / "source").mkdir()
    archive = subprocess.check_output(["git", "archive", _RELEASED], cwd=_ROOT)
    subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)

    def train(name: str, core: int, environ: Mapping[str, str] | None = None) -> Command:
        words = _ROOT / "examples/faq.csv", "--model", model, "-o", folder / f"{name}-tuned"
        return Command("train", folder / name, *words, core=core, environ=environ)

    with (
        ThreadPoolExecutor() as pool,
        train("ours", 0) as ours,
        train("old", 1, os.environ | {"PYTHONPATH": str(source)}) as old,
    ):
        ours_s, old_s = pool.map(_seconds_to_model, (ours, old))
    files = (path for path in ours.paths.state_dir.rglob("*") if path.is_file())
    return {
        "example_speedup": old_s / ours_s,
        "example_disk_gb": sum(512 * file.stat().st_blocks for file in files) / 1e9,
        "example_seconds": ours_s,
        "example_released_seconds": old_s,
    }


def _seconds_to_model(node: Command) -> float:
    """Wait for the command's end, and return when it had written the weights."""
    state = node.paths.state_dir
    seconds = node.seconds_until(state.with_name(f"{state.name}-tuned").exists)
    node.seconds_until(lambda: node.process.poll() == 0)
    return seconds
