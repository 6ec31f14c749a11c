"""Load what `murmura export` or `save_pretrained` has written. Loads torch."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import cast

from torch import Tensor

from murmura.node.commands.results.model_file import open_model, target_of
from murmura.node.errors import ConfigError
from murmura.swarm.inputs.huggingface.text_model import TokenTextModel
from murmura.swarm.inputs.inference.model import ScoringSession, Session
from murmura.swarm.inputs.inference.source import Source
from murmura.swarm.inputs.inference.text_model import TextModel
from murmura.swarm.inputs.model_files.folder import is_library
from murmura.swarm.results.expert_library.expert import BASE
from murmura.swarm.results.expert_library.files import open_library
from murmura.swarm.results.expert_library.library import Library


@dataclass(frozen=True, slots=True)
class Export:
    model: TextModel | TokenTextModel
    path: Path
    """The file or directory of `model`, with its metadata."""
    library: Library | None = None
    """Gives `model` an expert's adapters for each prompt."""

    def source(self) -> Source:
        if self.library is not None:
            return self.library.source()
        opened = self.model
        model = opened.language_model()
        lock = threading.Lock()
        step = opened.step if opened.run else None
        return Source(
            replace(model, open_session=lambda: _LocalSession(model.open_session(), lock, step)),
            opened.run or self.path.resolve().name,
            "local weights" if step is None else f"the weights of step {step:,}",
            folder=opened.folder,
            adapters=opened.adapters,
        )


def open_export(path: Path, device: str, expert: str = "") -> Export:
    """Load one model or a library of experts. Raises what `explained_errors` takes."""
    if is_library(path):
        library = open_library(path, target_of(device))
        library.pin(expert)
        return Export(library.model, path / BASE.name, library)
    refuse_expert(expert)
    return Export(open_model(path, device), path)


def refuse_expert(expert: str) -> None:
    """Raise ConfigError if the user has named an expert of a single model."""
    if expert:
        raise ConfigError("this model has no experts to choose from", "see `murmura help experts`")


@dataclass(frozen=True, slots=True)
class _LocalSession:
    """Sessions take turns: one forward pass uses all cores, and some models keep state during it."""

    inner: Session
    lock: threading.Lock
    step: int | None

    def feed(self, tokens: Sequence[int]) -> Tensor:
        with self.lock:
            return self.inner.feed(tokens)

    def feed_each(self, tokens: Sequence[int]) -> Tensor:
        with self.lock:
            return cast("ScoringSession", self.inner).feed_each(tokens)

    def close(self) -> None:
        self.inner.close()
