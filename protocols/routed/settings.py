"""The run file's `[routed]` table."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from murmura.protocols.run import RunSpec
from murmura.protocols.run.traits import Feature, ModeTraits
from murmura.protocols.schema import Range, SchemaError

EXPERTS_MAX: Final = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class RoutedSpec:
    """Each member trains a LoRA expert on its own data, and a router picks one for each prompt."""

    TRAITS: ClassVar[ModeTraits] = ModeTraits(
        lacks={
            Feature.UPLOAD: "experts are trained apart",
            Feature.SHARED_MODEL: "experts are trained apart",
            Feature.FULL_TRAINING: "experts are LoRA adapters of a Hugging Face model",
            Feature.SPLIT_MODEL: "every peer holds the whole model",
            Feature.SHARED_DATA: "each expert learns one member's data",
            Feature.SHARDS: "each expert learns one member's data",
            Feature.IMAGES: "experts are chosen by the text of a prompt",
            Feature.PREFERENCES: "experts are chosen by subject, and a preference has none",
            Feature.ADAPTERS: "other subjects are answered without any adapters",
            Feature.START: "merging needs experts that start from the same adapters",
            Feature.VERIFICATION: "other members cannot recompute an update without the data",
            Feature.REWIND: "its peers count their own steps",
        },
        host_vectors=2.0,  # its own expert's file, and one that is being checked
    )

    experts_max: Annotated[int, Range(1, EXPERTS_MAX)] = 64
    """The most experts of other members that a node stores."""
    value_max: Annotated[float, Range(0.01, 1e4)] = 16.0
    """Reject an expert that has a parameter of larger magnitude. Trained ones stay below 2."""

    def check_run(self, run: RunSpec) -> None:
        """Refuse a setting that needs a shared model."""
        if run.data.fedprox:
            raise SchemaError("data.fedprox", "experts have no shared model to stay close to")
