"""Short names for a run's model and data. They never include the directories above them."""

from __future__ import annotations

import functools
import os
import re
from pathlib import Path
from typing import Final

from murmura.node.modes import info_of
from murmura.protocols.run import RunSpec
from murmura.protocols.run.traits import Feature
from murmura.protocols.shown import parameters_text

_HUB_CACHE: Final = re.compile(r"/(?:models|datasets)--([^/]+)/")


def model_name(run: RunSpec, state_dir: Path) -> str:
    """`owner/tiny, a transformer with 135M parameters`."""
    model = run.model
    if (sizes := model.transformer) is None:
        return "defined in code"
    kind = "mixture of experts" if model.mixture else "transformer"
    kind = kind if model.has_tokenizer else f"byte {kind}"
    name = model.published.name if model.published else place_name(model.folder, state_dir)
    adapters = f"adapters of rank {model.lora.rank}" if model.lora else ""
    size = f"a {kind} with {parameters_text(sizes.parameters)} parameters"
    experts = "plus remote experts" if _adds_experts(run) else ""
    return ", ".join(filter(None, (name, size, adapters, experts)))


def _adds_experts(run: RunSpec) -> bool:
    """A mode that splits a built-in model, but not into stages, adds parameters of its own."""
    if run.model.directory or not run.traits.has(Feature.SPLIT_MODEL):
        return False
    return not info_of(run.mode).stages(run)


def data_name(run: RunSpec, place: str, state_dir: Path, *, reported: str = "") -> str | None:
    """Name the run's data.

    Args:
      place: where the operator has put it, or empty.
      reported: what a member calls its copy, or empty.
    """
    if name := run.data.hub or place_name(place or run.data.pattern, state_dir):
        return name
    return (reported or "shared by the members") if run.data.is_shareable else None


@functools.lru_cache(maxsize=8)  # a status must not wait for the disk
def place_name(place: str, state_dir: Path) -> str:
    """Return the name of the operator's files; empty for those that the node has made or fetched."""
    path = Path(place)
    if path.is_relative_to(state_dir):  # a download, or a link to the operator's files
        path = Path(os.path.realpath(path))
    if cached := _HUB_CACHE.search(str(path)):
        return cached[1].replace("--", "/")
    return "" if path.is_relative_to(state_dir.resolve()) else path.name
