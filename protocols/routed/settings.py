"""The run file's `[routed]` table."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from murmura.protocols.run import HuggingFaceSpec, OwnDataSpec, RunSpec
from murmura.protocols.schema import Range, SchemaError

EXPERTS_MAX: Final = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class RoutedSpec:
    """Each member trains a LoRA expert on its own data, and a router picks one for each prompt."""

    KEEPS_DATA_LOCAL: ClassVar[bool] = True

    experts_max: Annotated[int, Range(1, EXPERTS_MAX)] = 64
    """The most experts of other members that a node stores."""
    value_max: Annotated[float, Range(0.01, 1e4)] = 16.0
    """Reject an expert that has a parameter of larger magnitude. Trained ones stay below 2."""

    def check_run(self, run: RunSpec) -> None:
        """Require a frozen base model, and data that differs between members."""
        if not isinstance(run.model, HuggingFaceSpec) or run.model.lora is None:
            raise SchemaError("model.lora", "experts are LoRA adapters of a Hugging Face model")
        if not isinstance(run.data, OwnDataSpec):
            raise SchemaError("data.kind", "must be 'own': each expert learns one member's data")
        if run.data.fedprox:
            raise SchemaError("data.fedprox", "experts have no shared model to stay close to")
