"""Which models are compatible with which data, in modes where every peer trains the whole model."""

from __future__ import annotations

from murmura.protocols.run.spec import RunSpec
from murmura.protocols.schema import SchemaError


def check_learns(run: RunSpec) -> None:
    """Raise SchemaError if the model cannot train on the run's data."""
    if not run.model.learns_from(run.data):
        raise SchemaError(
            "model.kind", f"a model of kind {run.model.kind!r} cannot learn from {run.data.kind!r}"
        )
