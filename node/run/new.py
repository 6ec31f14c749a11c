"""A run file for somebody's own text: complete, with comments, and of a size that one machine gets somewhere with.

It trains in mode `collective`: one machine alone goes on, and each further one adds what it learns. The numbers follow from
the length of the text and the cores alone, so that the same command gives the same run.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from murmura.protocols.shown import shown

FLOPS_PER_CORE: Final = 2e10
"""What training gets out of a core of a usual machine, in float32; measured from 1.2e10 to 6e10."""
HOURS: Final = 2.0
"""In which one such machine trains the run alone."""
PASSES: Final = 20
"""Over the text: after that a small model only learns it by heart."""
READ_PER_NUMBER: Final = 10
"""Letters that a model has to read for each of its numbers, or a smaller one learns more in the same time; half of what
large models are given (arXiv:2203.15556)."""
STEPS_MIN: Final = 300
BATCH: Final = 16
CONTEXT: Final = 128
_EVALUATED_MIN: Final = 16
_ESCAPES: Final = {"\n": "\\n", '"': '\\"', "\\": "\\\\"}


@dataclass(frozen=True, slots=True)
class Size:
    layers: int
    width: int
    heads: int

    @property
    def parameters(self) -> int:
        return 12 * self.layers * self.width**2 + 512 * self.width


SIZES: Final = (
    Size(2, 64, 2),
    Size(3, 128, 4),
    Size(4, 192, 6),
    Size(6, 256, 8),
    Size(8, 384, 8),
    Size(12, 512, 8),
)
"""Smallest first."""


def steps_for(size: Size, text_bytes: int, cores: int) -> int:
    """Return how many steps the text and the time are good for."""
    tokens = BATCH * CONTEXT
    in_time = HOURS * 3600 * cores * FLOPS_PER_CORE / (6 * size.parameters * tokens)
    return int(min(PASSES * text_bytes / tokens, in_time))


def size_for(text_bytes: int, cores: int) -> Size:
    """Return the largest model that has no more numbers than the text has letters, and reads enough of it in the time."""
    fitting = [
        size
        for size in SIZES
        if size.parameters <= text_bytes
        and steps_for(size, text_bytes, cores) * BATCH * CONTEXT
        >= READ_PER_NUMBER * size.parameters
    ]
    return fitting[-1] if fitting else SIZES[0]


def new_run(
    name: str,
    data: Mapping[str, Any],
    comments: Sequence[str],
    *,
    text_bytes: int,
    cores: int,
    context: int = CONTEXT,
    validation_sequences: int = BATCH,
    passes: float = 0.0,
) -> str:
    """Return the text of a run file.

    Args:
      data: the `[data]` table.
      comments: what was read, and what was not.
      text_bytes: how much of it there is.
    """
    size = size_for(text_bytes, cores)
    steps = max(STEPS_MIN, round(steps_for(size, text_bytes, cores) * CONTEXT // context, -2))
    if passes:
        steps = math.ceil(passes * (text_bytes // context) / BATCH)
    return f"""\
{head_of(name, data, comments)}
[model]               # {size.parameters / 1e6:.1f} million parameters
layers = {size.layers}
width = {size.width}
heads = {size.heads}
context = {context}         # sequence length in bytes

[training]
batch = {BATCH}            # sequences per step on each node
steps = {steps}          # more nodes train on more data in the same number of steps
{evaluation_keys(max(10, steps // 40), BATCH, validation_sequences)}

[optimizer]
lr = {0.003 if size.width <= 128 else 0.001}
warmup_steps = {min(100, steps // 10)}

[collective]
local_steps = 30      # steps between averaging rounds
codec = "e3m0"        # 4-bit quantization: {size.parameters / 2e6:.1f} MB per averaging round
"""


def evaluation_keys(every: int, batch: int, available: int) -> str:
    """Return the keys of an evaluation that costs about a tenth of the training between two."""
    if not available:
        return "evaluate_every = 0    # there is no validation data"
    samples = min(available, max(_EVALUATED_MIN, every * batch // 4))
    return (
        f"evaluate_every = {every}   # steps between evaluations of the validation loss\n"
        f"evaluation_samples = {samples}   # of {available:,} validation sequences"
    )


_MODES: Final = {
    "collective": "each node trains a full copy of the model and periodically averages with its peers",
    "pipeline": "the model is split into stages, and each node hosts one",
}


def head_of(
    name: str, data: Mapping[str, Any], comments: Sequence[str], *, mode: str = "collective"
) -> str:
    """Return what such a file begins with: name, mode and `[data]`."""
    above = "".join(f"# {line}\n" for line in comments)
    return f"""\
# Settings shared by all peers; their hash is the run ID. See `murmura help run-file` for the keys.
name = {toml(name)}
mode = {toml(mode)}   # {_MODES[mode]}

{above}{_table("data", data)}"""


def _table(name: str, table: Mapping[str, Any]) -> str:
    text, nested = f"[{name}]\n", ""
    for key, value in table.items():
        written = key if re.fullmatch(r"[\w-]+", key, re.ASCII) else toml(key)
        if isinstance(value, dict):
            nested += "\n" + _table(f"{name}.{written}", value)
        else:
            text += f"{written} = {toml(value)}\n"
    return text + nested


def name_of(place: str) -> str:
    """Return a name for a run on the text at this place."""
    words = re.sub(r"[*?\[\]{}]+", " ", place.rstrip("/").rpartition("/")[2])
    return (shown(words).partition(".")[0].strip() or "my text")[:64]


def toml(value: Any) -> str:
    """Write a value as a TOML file has it."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(toml(item) for item in value) + "]"
    if not isinstance(value, str):
        return str(value)
    plain = (_ESCAPES.get(c, c if c.isprintable() else f"\\U{ord(c):08X}") for c in value)
    return f'"{"".join(plain)}"'
