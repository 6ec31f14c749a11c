"""Forecasts a checkpoint's memory from its entry alone, which is quick enough for the manual."""

from __future__ import annotations

import functools
import math
import re
import sys
from dataclasses import replace
from typing import Literal

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.drafting import draft_run
from murmura.node.commands.create.findings import Dataset, Findings
from murmura.node.stored.forecast.memory import Memory, largest_need
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.protocols.run.model import LoraSpec, MixtureSpec
from testkit.catalogue.checkpoint import Checkpoint
from testkit.catalogue.layouts import shapes_of
from testkit.catalogue.patterns import Config
from testkit.node.create.findings import cpu_machine

CONTEXT = 512
_RANK = 16
_UNUSED = r"vision|visual|audio|projector|^mtp\.|\.(attn|attention)\.bias"
_LINEAR = re.compile(r"(?<!_moe)\.(?!gate\.|router\.|layer\.|w\d|embed|lm_head)(\w+)\.weight$")
_EXPERT_TARGETS = ("experts.down_proj", "experts.gate_up_proj")
_DATA = Dataset(
    table={
        "kind": "examples",
        "pattern": "text.txt",
        "sha256": "0" * 64,
        "training_sequences": 1000,
        "training_tokens": 1000 * CONTEXT,
    },
    context=CONTEXT,
    sequences=1000,
    tokens=1000 * CONTEXT,
    validation_sequences=50,
)


def need_bytes(run: RunSpec) -> int:
    """Return the least memory without streaming."""
    need = largest_need(run, Memory(sys.maxsize))
    assert need is not None
    return need.host_bytes


def run_of(checkpoint: Checkpoint, *, bits: Literal[4, 16] | None, stages: int = 0) -> RunSpec:
    spec = spec_of(checkpoint, bits=bits, is_split=bool(stages))
    choices = Choices(name="run", model=checkpoint.name, rank=_RANK if bits else 0, stages=stages)
    return draft_run(
        choices, Findings(data=_DATA, machine=cpu_machine(8), model=spec, has_weights=True)
    ).run()


def spec_of(
    checkpoint: Checkpoint,
    *,
    bits: Literal[4, 8, 16, 32] | None = None,
    is_split: bool = False,
    context: int = CONTEXT,
) -> HuggingFaceSpec:
    """Approximate the `[model]` that `murmura new` writes. With `bits`, it has adapters."""
    spec = replace(_text_model(checkpoint), context=context)
    if is_split and spec.tied:
        spec = replace(spec, tied=False, parameters=spec.parameters + spec.vocabulary * spec.width)
    return replace(spec, base_bits=bits or 32, lora=spec.lora if bits else None)


@functools.cache
def _text_model(checkpoint: Checkpoint) -> HuggingFaceSpec:
    c = Config(checkpoint.config.get("text_config", checkpoint.config))
    layers = c.num_hidden_layers or c.n_layer
    unused = re.compile(rf"{_UNUSED}|layers\.{layers}\.")
    shapes = shapes_of(checkpoint.config)
    sizes = {name: math.prod(shape) for name, shape in shapes.items() if not unused.search(name)}
    matrices = (_LINEAR.search(name) for name in sizes if len(shapes[name]) == 2)
    targets = {found[1] for found in matrices if found and ".experts." not in found.string}
    if c.model_type in ("falcon_h1", "mamba", "nemotron_h"):
        targets -= {"dt_proj", "out_proj"}
    mixture = None
    if experts := c.num_experts or c.num_local_experts or c.n_routed_experts:
        targets.update(_EXPERT_TARGETS)
        routed = re.compile(r"\.experts\.(?!.*bias)|moe\.(in|out)put_linear")
        mixture = MixtureSpec(
            experts=experts,
            active=c.num_experts_per_tok or c.top_k_experts,
            parameters=sum(size for name, size in sizes.items() if routed.search(name)),
        )
    return HuggingFaceSpec(
        kind="huggingface",
        sha256="0" * 64,
        files=2,
        parameters=sum(sizes.values()),
        layers=layers,
        width=c.hidden_size or c.n_embd,
        vocabulary=c.vocab_size,
        tied=not any(name.endswith(("lm_head.weight", "embed_out.weight")) for name in sizes),
        mixture=mixture,
        lora=LoraSpec.of_rank(_RANK, tuple(sorted(targets)), mixture),
    )
