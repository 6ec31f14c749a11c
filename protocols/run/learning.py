"""Which models are compatible with which data, in modes where every peer trains the whole model."""

from __future__ import annotations

from typing import Final

from murmura.protocols.run.spec import RunSpec
from murmura.protocols.schema import SchemaError

_OF_SAMPLES: Final = {"mlp", "convnet"}
_OF_TEXT: Final = {"byte-transformer", "huggingface"}
_CANNOT: Final = {
    "text": {*_OF_SAMPLES, "script"},
    "documents": {*_OF_SAMPLES, "script"},
    "examples": {*_OF_SAMPLES, "script"},
    "own": {*_OF_SAMPLES, "script"},
    "shards": {*_OF_SAMPLES, "script"},
    "chats": {*_OF_SAMPLES, "byte-transformer", "script"},
    "images": {*_OF_TEXT, "script"},
    "digits": {*_OF_TEXT, "script"},
}


def check_learns(run: RunSpec) -> None:
    """Raise SchemaError if the model cannot train on the run's data. Installed models accept any data."""
    data = run.data.kind
    model = run.model.kind
    cannot = model != "script" if data == "script" else model in _CANNOT[data]
    if cannot:
        raise SchemaError("model.kind", f"a model of kind {model!r} cannot learn from {data!r}")
