"""Loads an outer method from `examples/`. That name cannot be imported: libp2p installs its own."""

from __future__ import annotations

import functools
import runpy
from pathlib import Path
from typing import Any


@functools.cache
def load_example(name: str) -> dict[str, Any]:
    """Run an example once, which registers its method, and return its names."""
    return runpy.run_path(str(Path(__file__).parents[2] / "examples/methods" / f"{name}.py"))
