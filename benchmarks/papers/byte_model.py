"""The language model of the experiments, and its text: part of Python's standard library."""

from __future__ import annotations

import functools
from typing import Final

from benchmarks.scaling.runs import PYTHON_SOURCE
from murmura.protocols.run import ByteTransformerSpec, TextSpec
from murmura.swarm.inputs.data.legacy.text import read_text

MODEL: Final = ByteTransformerSpec(layers=2, width=32, heads=2, context=32)
VALIDATION_SEQUENCES: Final = 512


@functools.cache
def text_spec() -> TextSpec:
    pattern = str(PYTHON_SOURCE)
    bytes_max = TextSpec(pattern=pattern, sha256="0" * 64).bytes_max
    return TextSpec(pattern=pattern, sha256=read_text(pattern, bytes_max=bytes_max).sha256)
