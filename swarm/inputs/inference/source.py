"""A language model with what `murmura chat` and `serve` need to know about its origin."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from murmura.swarm.inputs.inference.drafting import Verifier
from murmura.swarm.inputs.inference.model import LanguageModel


@dataclass(frozen=True, slots=True)
class Source:
    model: LanguageModel
    name: str
    description: str
    """Describes the weights in use."""
    folder: Path | None = None
    """The directory of a Hugging Face model's tokenizer."""
    adapters: Path | None = None
    """A directory whose tokenizer files take precedence."""
    has_unused_template: bool = False
    """Trusting the template would give a chat format, or tools that the run's format lacks."""
    open_verifier: Callable[[], Verifier] | None = None
    """None if the model cannot check drafts."""
