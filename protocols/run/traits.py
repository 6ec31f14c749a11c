"""What a mode can and cannot do, as its run-file table declares it.

These declarations are the source of the refusals of run files and commands, of the manual's table
of modes, and of the exceptions in the contract test.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from murmura.protocols.run.tables import TABLES


class Feature(Enum):
    """Something that users expect of every mode. A value completes the sentence "A run can ..."."""

    NEW = "be created with `murmura new`"
    UPLOAD = "choose its settings for an upload bandwidth"
    SHARED_MODEL = "combine its members' work during training"
    HUGGING_FACE = "train a Hugging Face model"
    FULL_TRAINING = "train all of a model's parameters"
    SPLIT_MODEL = "split a model over several machines"
    OTHER_OPTIMIZERS = "use an optimizer other than AdamW"
    SHARED_DATA = "train on data that all members share"
    OWN_DATA = "train on members' own data"
    SHARDS = "train on a sharded corpus"
    IMAGES = "train on images"
    PREFERENCES = "learn from preference pairs"
    ADAPTERS = "continue to tune existing adapters"
    START = "start from a checkpoint of another run"
    VERIFICATION = "be verified"
    SAMPLES = "show generated samples during training"
    BEST_MODEL = "export its best model"
    REWIND = "be rewound"
    RECOVERY = "recover from divergence through an amendment"


@dataclass(frozen=True, slots=True, kw_only=True)
class ModeTraits:
    """The `TRAITS` of a mode's table."""

    lacks: Mapping[Feature, str] = field(default_factory=dict)
    """The reason for each missing feature. The mode has all others."""
    needs_gradients: bool = True
    """False if peers only run forward passes."""
    host_vectors: float = 4.0
    """Host memory for exchanging a whole model, in multiples of its trained parameters."""
    takes_lean_experts: bool = False
    """Whether it can share a model whose experts are in 16 bits; see `optimizer.expert_bits`."""

    def has(self, feature: Feature) -> bool:
        """Return whether the mode has a feature."""
        return feature not in self.lacks

    @property
    def shares_steps(self) -> bool:
        """Whether all peers train one model. A rewind needs exactly that."""
        return self.has(Feature.REWIND)

    def refusal(self, mode: str, feature: Feature) -> str:
        """Explain why the mode lacks a feature; empty if it has it."""
        if self.has(feature):
            return ""
        return f"a run of mode {mode} cannot {feature.value}: {self.lacks[feature]}"


_WITHOUT_TRAITS: Final = ModeTraits(
    lacks=dict.fromkeys(
        (
            Feature.NEW,
            Feature.UPLOAD,
            Feature.SPLIT_MODEL,
            Feature.SHARDS,
            Feature.PREFERENCES,
            Feature.ADAPTERS,
            Feature.START,
            Feature.VERIFICATION,
            Feature.OWN_DATA,
            Feature.REWIND,
        ),
        "the mode does not declare it",
    )
)


def traits_of(mode: str) -> ModeTraits:
    """Return what a registered mode declares. `RunSpec.traits` also considers a run's settings."""
    return getattr(TABLES[mode], "TRAITS", _WITHOUT_TRAITS)


def modes_with(*features: Feature) -> tuple[str, ...]:
    """Name the registered modes that have all of these features."""
    return tuple(mode for mode in TABLES if all(map(traits_of(mode).has, features)))
