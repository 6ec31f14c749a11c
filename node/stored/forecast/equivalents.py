"""A run in the other modes that could train its model, each with its default table."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from murmura.node.modes import MODES
from murmura.node.stored.forecast.hardware import FlopRate, Hardware
from murmura.node.stored.forecast.plan import estimate
from murmura.protocols.learning.recipes import recipe_name
from murmura.protocols.run import HuggingFaceSpec, RunSpec, run_from_plain
from murmura.protocols.schema import SchemaError, encode
from murmura.swarm.runtime.planning.batches import filling_batch
from murmura.swarm.runtime.planning.sample_cost import mean_tokens
from murmura.swarm.runtime.planning.tables import MEMBERS_MAX, Workload, plain_values
from murmura.swarm.whole_model.forecast import trained_numbers

_STAGES: Final = 3
_FOUR_BIT_GAIN_MIN: Final = 1.05
"""Four bits add noise to the gradient, so they must make a step at least this much faster."""
_CARD_SPEED_MARGIN: Final = 2.0
"""A card may be this much faster than its estimate, and the link should then still keep up."""


def in_other_modes(run: RunSpec, nodes: int = _STAGES) -> Iterator[RunSpec | str]:
    """Yield the run, then its equivalent in each other mode, or the reason why there is none."""
    yield run
    plain = {key: value for key, value in encode(run).items() if value is not None}
    del plain["table"]
    work = _workload(run, nodes)
    for mode, info in MODES.items():
        if mode == run.mode or info.estimate is None or (mode == "moe" and not _is_mixture(run)):
            continue
        own = work
        changed: dict[str, Any] = {"mode": mode}
        if mode == "pipeline" and work.model:
            changed |= _for_stages(work.model, plain["model"])
            if work.pretrained and not run.teaches_facts:
                own = _with_full_stages(work)
                length = {"batch": own.batch, "steps": own.steps, "tokens": 0, "passes": 0.0}
                changed["training"] = plain["training"] | length
        changed[mode] = plain_values(info.default_table.table(own)) if info.default_table else {}
        try:
            yield run_from_plain(plain | changed)
        except SchemaError as error:
            yield f"{mode}: {error.problem if error.path == 'mode' else error}"


def with_best_activations(run: RunSpec, hardware: Hardware, nodes: int) -> RunSpec:
    """Give a run 4-bit activations if its 8-bit ones would wait for the link."""
    table = MODES[run.mode].default_table
    if table is None or table.compressed is None:
        return run
    if isinstance(compute := hardware.compute, FlopRate) and compute.card:
        flops = tuple(_CARD_SPEED_MARGIN * each for each in compute.flops)
        hardware = replace(hardware, compute=replace(compute, flops=flops))
    coarse = table.compressed(run)
    gain = estimate(run, hardware, nodes).seconds / estimate(coarse, hardware, nodes).seconds
    return coarse if gain > _FOUR_BIT_GAIN_MIN else run


def loses_experts(run: RunSpec) -> bool:
    """Tell whether the equivalents train a dense model in place of the run's mixture."""
    return run.mode == "moe" and not run.model.has_tokenizer


def caveats(run: RunSpec) -> Iterator[str]:
    """Yield what a reader should know about the equivalents."""
    if loses_experts(run):
        yield "The other modes would train the byte model without experts."
    elif run.mode != "moe" and _is_mixture(run):
        yield "Mode moe is possible only if the model's type is qwen3_moe."


def _for_stages(model: HuggingFaceSpec, table: dict[str, Any]) -> dict[str, Any]:
    """Stages have only the default optimizer, and cannot share the embedding."""
    parameters = model.parameters + model.tied * model.vocabulary * model.width
    return {"optimizer": {}, "model": table | {"tied": False, "parameters": parameters}}


def _with_full_stages(work: Workload) -> Workload:
    samples = work.steps * work.batch
    batch = max(work.batch, filling_batch(work.stages, samples))
    return replace(work, batch=batch, steps=math.ceil(samples / batch))


def _workload(run: RunSpec, nodes: int) -> Workload:
    """Recover from a run what `murmura new` knew about it.

    Members divide the work in the other modes if they do in this one, so that times compare.
    """
    info = MODES[run.mode]
    model = run.model
    recipe = getattr(run.table, "recipe", "")
    has_weights = bool(model.lora or model.published or info.weights_sha256(run))
    members = min(nodes, info.nodes_to_start(run), MEMBERS_MAX)
    return Workload(
        model=model.require(HuggingFaceSpec) if model.has_tokenizer else None,
        width=model.layered.width if model.layered else 0,
        trained_parameters=trained_numbers(run),
        pretrained=recipe == recipe_name(pretrained=True) if recipe else has_weights,
        optimizer=run.optimizer.kind,
        dtype=model.dtype,
        steps=run.training.steps,
        batch=run.training.batch,
        sample_tokens=mean_tokens(run),
        divides_work=run.data.is_ordered if info.stages(run) else bool(recipe),
        members=members if members > 1 else 0,
        stages=_stages(run, nodes),
    )


def _is_mixture(run: RunSpec) -> bool:
    return run.model.has_tokenizer and run.model.require(HuggingFaceSpec).mixture is not None


def _stages(run: RunSpec, nodes: int) -> int:
    """Like `murmura train`, give each node a stage. Replicas would also send their gradients."""
    if (run.model.has_tokenizer or run.mode == "moe") and (model := run.model.transformer):
        return max(2, min(nodes, model.layers))
    return _STAGES
