"""The settings that train the built-in model, sized for one machine.

They depend only on the text length and the members' speed, so the same command gives the same run.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.design import Design, Work, schedule_keys
from murmura.node.commands.create.findings import Findings
from murmura.node.commands.create.length import AUTOMATIC, Length
from murmura.node.errors import ConfigError
from murmura.node.stored.forecast.hardware import FLOPS_PER_CORE
from murmura.protocols.run.model import ByteTransformerSpec
from murmura.swarm.runtime.planning.sample_cost import token_flops
from murmura.swarm.runtime.planning.tables import Commented, Table

MUON_PASSES: Final = 10
"""Muon overfits early: on 150 kB of text, 10 passes end at a loss of 1.553 and 20 at 1.566."""
READ_PER_NUMBER: Final = 10
"""Training tokens (bytes) per parameter, below which a smaller model learns more in the same time.
This is half the ratio used for large models (arXiv:2203.15556).
"""
STEPS_MIN: Final = 300
BATCH: Final = 16
_MUON_RATE: Final = 0.022
"""At width 64; benchmarks/README.md has the sweeps."""
_SHORT_RUN_TOKENS: Final = 8_000_000
"""Shorter runs learn more with half the batch size."""
CONTEXT: Final = 128


@dataclass(frozen=True, slots=True)
class Size:
    layers: int
    width: int
    heads: int

    @property
    def model(self) -> ByteTransformerSpec:
        return ByteTransformerSpec(layers=self.layers, width=self.width, heads=self.heads)

    @property
    def parameters(self) -> int:
        return self.model.parameters


SIZES: Final = (
    Size(2, 64, 2),
    Size(3, 128, 4),
    Size(4, 192, 6),
    Size(6, 256, 8),
    Size(8, 384, 8),
    Size(12, 512, 8),
)
"""Smallest first."""


def design(choices: Choices, found: Findings) -> Design:
    """Raises ConfigError if the text is shorter than one sequence."""
    data = found.data
    if data.tokens <= data.context:
        raise ConfigError(
            f"{data.tokens} bytes of text are too few: a model needs more than {data.context}"
        )
    size = size_for(data.tokens, _cores(choices, found), choices.length)
    work = _work(choices, found, size)
    return Design(
        model=_model(size, data.context),
        layers=size.layers,
        width=size.width,
        trained_parameters=size.parameters,
        work=work,
        optimizer=_optimizer(choices, size) | schedule_keys(work.steps // 30),
    )


def _cores(choices: Choices, found: Findings) -> float:
    """Return a member's speed in standard CPU cores."""
    return choices.flops(found.machine) / FLOPS_PER_CORE


def _tokens_per_second(size: Size, cores: float) -> float:
    return cores * FLOPS_PER_CORE / token_flops(size.model)


def _tokens_for(size: Size, text_bytes: int, cores: float, length: Length) -> int:
    return length.in_tokens(
        per_pass=text_bytes,
        per_second=_tokens_per_second(size, cores),
        usual_passes=MUON_PASSES,
        least=STEPS_MIN * BATCH // 2 * CONTEXT,
    )


def size_for(text_bytes: int, cores: float, length: Length = AUTOMATIC) -> Size:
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


def _model(size: Size, context: int) -> Commented:
    table = {
        "layers": size.layers,
        "width": size.width,
        "heads": size.heads,
        "context": Commented(context, "sequence length in bytes"),
    }
    return Commented(table, f"{size.parameters / 1e6:.1f} million parameters")


def _work(choices: Choices, found: Findings, size: Size) -> Work:
    cores = _cores(choices, found)
    tokens = _tokens_for(size, found.data.tokens, cores, choices.length)
    usual = BATCH if tokens > _SHORT_RUN_TOKENS else BATCH // 2
    if choices.own_data:  # the members' batches add up
        usual //= 2
    batch = choices.batch or usual
    steps = math.ceil(tokens / (batch * found.data.context))
    return Work(
        tokens=tokens,
        seconds=tokens / _tokens_per_second(size, cores),
        batch=batch,
        steps=steps,
        evaluate_every=max(10, steps // 40),
    )


def _optimizer(choices: Choices, size: Size) -> Table:
    rate = choices.lr or muon_rate(size.width)
    return {
        "kind": "muon",
        "lr": Commented(rate, "of the hidden matrices; the other rates are multiples of it"),
    }
