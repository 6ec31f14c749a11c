"""An expert, and the key by which the router finds it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from murmura.swarm.inputs.inference.model import RequestError


@dataclass(frozen=True, slots=True, eq=False)
class Key:
    mean: Tensor
    """Of the base model's features of some training prompts, (width,)."""
    prompts: int

    @classmethod
    def of(cls, features: Tensor) -> Key:
        """Summarize the features (prompts, width)."""
        return cls(features.mean(0), len(features))

    def __add__(self, other: Key) -> Key:
        """Return the key that the prompts of both would have given."""
        prompts = self.prompts + other.prompts
        return Key(self.mean.lerp(other.mean, other.prompts / prompts), prompts)


@dataclass(frozen=True, slots=True, eq=False)
class Expert:
    name: str
    adapters: Mapping[str, Tensor]
    """Under their names in the run's model."""
    key: Key
    authors: tuple[str, ...] = ()
    steps: int = 0


BASE: Final = Expert("base", {}, Key(torch.zeros(0), 0))
"""The base model, as the expert without adapters."""


def find(experts: Sequence[Expert], name: str) -> Expert:
    """Return the expert with this name, which may be the base model. Raises RequestError."""
    named = {expert.name: expert for expert in (*experts, BASE)}
    if name not in named:
        raise RequestError(f"there is no expert {name!a}, only {', '.join(named)}")
    return named[name]
