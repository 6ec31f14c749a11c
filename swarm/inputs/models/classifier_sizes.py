"""The shapes and sizes of classifiers. Torch-free."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


@dataclass(frozen=True, slots=True)
class SampleShape:
    """A classifier's input and output shape."""

    channels: int
    height: int
    width: int
    classes: int


class ClassifierSizes(NamedTuple):
    parameters: int
    sample_elements: int
    """What training keeps for each sample."""
