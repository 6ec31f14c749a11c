"""Runs whose time and traffic are forecast."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from murmura.protocols.run import RunSpec, run_from_plain

TEXT: dict[str, Any] = {"kind": "text", "pattern": "letters", "sha256": "0" * 64}


def run_of(mode: str, width: int = 256, **table: Any) -> RunSpec:
    return run_from_plain(
        {
            "name": "letters",
            "mode": mode,
            "data": TEXT,
            "model": {"layers": 6, "width": width},
            "training": {"batch": 16, "steps": 1000},
            mode: table,
        }
    )


HASH = "0" * 64
SHARED = '[collective]\nrecipe = "pretraining"\ncodec = "e3m0"\naggregate = "clip"'
SPEED = ("--tokens-per-second", "10k")


def write_run(folder: Path, table: str = SHARED, *, mode: str = "collective") -> Path:
    """Write a run of 8B parameters, with 500 tokens per sample. Neither model nor data exists."""
    path = folder / "run.toml"
    path.write_text(f"""\
name = "large"
mode = "{mode}"
[data]
kind = "examples"
sha256 = "{HASH}"
training_sequences = 1000
training_tokens = 500000
[model]
kind = "huggingface"
sha256 = "{HASH}"
parameters = 8000000000
layers = 32
width = 4096
vocabulary = 128256
context = 2048
[training]
batch = 64
tokens = 160000000000
{table}
""")
    return path
