"""Generates a complete, commented run file for a user's text, with a model sized for one machine.

The mode is `collective`: one machine can train alone, and others share the work. The settings
depend only on the text length and the core count, so the same command gives the same run.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from murmura.node.create.length import AUTOMATIC, Length
from murmura.node.create.length import FLOPS_PER_CORE as FLOPS_PER_CORE
from murmura.node.create.length import HOURS as HOURS
from murmura.node.create.options import NO_OVERRIDES, Overrides
from murmura.node.create.own_data import OwnData
from murmura.protocols.shown import duration, shown

PASSES: Final = 20
"""Passes over the text, after which a small model only memorizes it."""
MUON_PASSES: Final = 10
"""Muon overfits sooner: on 150 kB of text, 10 passes end at a loss of 1.553 and 20 at 1.566."""
READ_PER_NUMBER: Final = 10
"""Training tokens (bytes) per parameter, below which a smaller model learns more in the same time.
This is half the ratio used for large models (arXiv:2203.15556).
"""
STEPS_MIN: Final = 300
BATCH: Final = 16
_SMALL_MODEL: Final = 500_000
_MUON_RATE: Final = 0.022
"""At width 64; docs/scaling.md has the sweeps."""
_SHORT_RUN_TOKENS: Final = 8_000_000
"""Shorter runs learn more with half the batch size."""
CONTEXT: Final = 128
_EVALUATED_MIN: Final = 16
_ORDERED: Final = ("examples", "shards")
"""The data kinds whose samples have one order, which nodes share."""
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


def _tokens_per_second(size: Size, cores: int) -> float:
    return cores * FLOPS_PER_CORE / (6 * size.parameters)


def _tokens_for(size: Size, text_bytes: int, cores: int, length: Length) -> int:
    return length.in_tokens(
        per_pass=text_bytes,
        per_second=_tokens_per_second(size, cores),
        usual_passes=MUON_PASSES,
        least=STEPS_MIN * BATCH // 2 * CONTEXT,
    )


def size_for(text_bytes: int, cores: int, length: Length = AUTOMATIC) -> Size:
    """Return the largest model with at most one parameter per text byte and enough training tokens."""
    fitting = [
        size
        for size in SIZES
        if size.parameters <= text_bytes
        and _tokens_for(size, text_bytes, cores, length) >= READ_PER_NUMBER * size.parameters
    ]
    return fitting[-1] if fitting else SIZES[0]


def muon_rate(width: int) -> float:
    return round(_MUON_RATE * math.sqrt(64 / width), 3)


def new_run(
    name: str,
    data: Mapping[str, Any],
    comments: Sequence[str],
    *,
    text_bytes: int,
    cores: int,
    context: int = CONTEXT,
    validation_sequences: int = BATCH,
    length: Length = AUTOMATIC,
    own: OwnData | None = None,
    chosen: Overrides = NO_OVERRIDES,
) -> str:
    """Return the text of a run file.

    Args:
      data: the `[data]` table.
      comments: the report on files read and skipped.
      text_bytes: the size of the text.
    """
    size = size_for(text_bytes, cores, length)
    tokens = _tokens_for(size, text_bytes, cores, length)
    batch = BATCH if tokens > _SHORT_RUN_TOKENS else BATCH // 2
    if own:  # the members' batches add up
        batch //= 2
    batch = chosen.batch or batch
    steps = math.ceil(tokens / (batch * context))
    seconds = tokens / _tokens_per_second(size, cores)
    work = work_keys(data, batch, length.key(tokens, text_bytes), steps, seconds)
    codec = averaging_keys(size.parameters)
    if own:
        table = own.mode_table(steps, seconds, codec, pretrained=False)
    else:
        table = f"[collective]\n{chosen.members_key()}{recipe_key(data, 'pretraining')}\n{codec}\n"
    return f"""\
{head_of(name, data, comments, mode=own.mode if own else "collective")}
[model]               # {size.parameters / 1e6:.1f} million parameters
layers = {size.layers}
width = {size.width}
heads = {size.heads}
context = {context}         # sequence length in bytes

[training]
{work}
{evaluation_keys(max(10, steps // 40), batch, None if own else validation_sequences)}

[optimizer]
kind = "muon"
lr = {chosen.lr or muon_rate(size.width)}            # of the hidden matrices; the other rates are multiples of it
{schedule_keys(min(100, steps // 30))}

{table}"""


def work_keys(data: Mapping[str, Any], batch: int, length: str, steps: int, takes_s: float) -> str:
    """Return the batch size and length. The other data kinds count steps, on each node."""
    if data.get("kind") not in _ORDERED:
        return f"batch = {batch}\nsteps = {steps}"
    return (
        f"batch = {batch:<13} # sequences per step, shared by all nodes\n"
        f"{length:<21} # about {duration(takes_s)} on this machine; see `murmura plan` for more nodes"
    )


def recipe_key(data: Mapping[str, Any], recipe: str) -> str:
    if data.get("kind") not in _ORDERED:
        return "local_steps = 30      # steps between averaging rounds"
    return (
        f'recipe = "{recipe}"   # local batches, round length and outer rates adapt to the nodes\n'
        "spot_checks = true       # a much faster node gets its full share once its work is verified"
    )


def averaging_keys(parameters: float) -> str:
    """A small model's rounds are limited by latency, so it gets the faster and finer codec."""
    name, bits = ("int8", 8) if parameters < _SMALL_MODEL else ("e3m0", 4)
    return (
        f'codec = "{name}"        # {bits}-bit quantization: {parameters * bits / 8e6:,.1f} MB per update\n'
        'aggregate = "clip"    # limits how far a faulty peer can move the average'
    )


def schedule_keys(warmup_steps: int) -> str:
    return f'lr_min = 0.0\nschedule = "wsd"      # warmup, a constant rate, then linear decay\nwarmup_steps = {warmup_steps}'


def evaluation_keys(every: int, batch: int, available: int | None) -> str:
    """Return the keys of an evaluation that costs about a tenth of the training between two.

    Args:
      available: validation sequences; None if each member has its own.
    """
    if available == 0:
        return "evaluate_every = 0    # there is no validation data"
    samples = max(_EVALUATED_MIN, every * batch // 4)
    total = "each member's"
    if available:
        samples = min(available, samples)
        total = f"{available:,}"
    return (
        f"evaluate_every = {every}   # steps between evaluations of the validation loss\n"
        f"evaluation_samples = {samples}   # of {total} validation sequences"
    )


_MODES: Final = {
    "collective": "each node trains a full copy of the model and periodically averages with its peers",
    "gossip": "each node trains a full copy of the model and averages with its neighbours",
    "pipeline": "the model is split into stages, and each node hosts one",
    "routed": "each node trains an adapter on its own data, and a router picks one per prompt",
}


def head_of(
    name: str, data: Mapping[str, Any], comments: Sequence[str], *, mode: str = "collective"
) -> str:
    """Return the start of the run file: name, mode and `[data]`."""
    above = "".join(f"# {line}\n" for line in comments)
    return f"""\
# Settings shared by all peers; their hash is the run ID. See `murmura help run-file` for the keys.
name = {toml(name)}
mode = {toml(mode)}   # {_MODES[mode]}

{above}{_table("data", data)}"""


def _table(name: str, table: Mapping[str, Any]) -> str:
    text = f"[{name}]\n"
    nested = ""
    for key, value in table.items():
        written = key if re.fullmatch(r"[\w-]+", key, re.ASCII) else toml(key)
        if isinstance(value, dict):
            nested += "\n" + _table(f"{name}.{written}", value)
        else:
            text += f"{written} = {toml(value)}\n"
    return text + nested


def name_of(place: str) -> str:
    """Derive a run name from the text's path."""
    words = re.sub(r"[*?\[\]{}]+", " ", place.rstrip("/").rpartition("/")[2])
    return (shown(words).partition(".")[0].strip() or "my text")[:64]


def toml(value: Any) -> str:
    """Format a value as TOML."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(toml(item) for item in value) + "]"
    if not isinstance(value, str):
        return str(value)
    plain = (_ESCAPES.get(c, c if c.isprintable() else f"\\U{ord(c):08X}") for c in value)
    return f'"{"".join(plain)}"'
