"""A run in the other modes that could train its model, with settings like those of `murmura new`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from murmura.node.modes import MODES
from murmura.protocols.moe.settings import expert_hidden
from murmura.protocols.recipes import MUON_PRETRAINING, collective_recipe, recipe_name
from murmura.protocols.run import HuggingFaceSpec, RunSpec, run_from_plain
from murmura.protocols.schema import SchemaError, encode

_MICROBATCHES_MAX: Final = 16
_STAGES: Final = 3
_LOCAL_STEPS: Final = 16
_BACKUP_S: Final = 300.0


def in_other_modes(run: RunSpec, nodes: int = _STAGES) -> Iterator[RunSpec | str]:
    """Yield the run, then its equivalent in each other mode, or the reason why there is none."""
    yield run
    plain = {key: value for key, value in encode(run).items() if value is not None}
    del plain["table"]
    tables = _tables(run, nodes)
    for mode, info in MODES.items():
        table = tables.get(mode, {})
        if mode == run.mode or info.load is None or table is None:
            continue
        changed = {"mode": mode, mode: table}
        if mode == "pipeline":
            changed["training"] = plain["training"] | _whole_microbatches(run, table)
            if run.model.has_tokenizer:
                changed |= _for_stages(run.model.require(HuggingFaceSpec), plain["model"])
        try:
            yield run_from_plain(plain | changed)
        except SchemaError as error:
            yield f"{mode}: {error.problem if error.path == 'mode' else error}"


def loses_experts(run: RunSpec) -> bool:
    """Tell whether the equivalents train a dense model in place of the run's mixture."""
    return run.mode == "moe" and not run.model.has_tokenizer


def caveats(run: RunSpec) -> Iterator[str]:
    """Yield what a reader should know about the equivalents."""
    if loses_experts(run):
        yield "The other modes would train the byte model without experts."
    elif run.mode != "moe" and _moe_table(run, ""):
        yield "Mode moe takes only models of type qwen3_moe."


def _whole_microbatches(run: RunSpec, pipeline: dict[str, Any]) -> dict[str, int]:
    sequences = run.training.batch // pipeline["microbatches"]
    return {"evaluation_samples": max(1, run.training.evaluation_samples // sequences) * sequences}


def _for_stages(model: HuggingFaceSpec, table: dict[str, Any]) -> dict[str, Any]:
    """Stages have only the default optimizer, and cannot share the embedding."""
    parameters = model.parameters + model.tied * model.vocabulary * model.width
    return {"optimizer": {}, "model": table | {"tied": False, "parameters": parameters}}


def _tables(run: RunSpec, nodes: int) -> dict[str, dict[str, Any] | None]:
    """Return each built-in mode's table; None if the mode is for another kind of model."""
    recipe = _recipe(run)
    batch = run.training.batch
    microbatches = max(n for n in range(1, _MICROBATCHES_MAX + 1) if batch % n == 0)
    return {
        "collective": {"recipe": collective_recipe(recipe, run.optimizer.kind), "codec": "e3m0"},
        "gossip": {
            "recipe": recipe,
            "one_model": bool(recipe),
            "batches": _LOCAL_STEPS,
            "codec": "e3m0" if run.model.dtype == "float32" else "exact",
            "link_share": 0.5,
        },
        "pipeline": {
            "stages": _stages(run, nodes),
            "microbatches": microbatches,
            "direct": True,
            "activations": "int8",
        },
        "moe": _moe_table(run, recipe),
    }


def _stages(run: RunSpec, nodes: int) -> int:
    """A model whose experts are spread over all nodes may need as many stages."""
    if run.mode == "moe" and (model := run.model.transformer):
        return max(2, min(nodes, model.layers))
    return _STAGES


def _recipe(run: RunSpec) -> str:
    """Members divide the work in the other modes if they do in this one, so that times compare."""
    if run.mode != "pipeline":
        name = getattr(run.table, "recipe", "") or ""
        return "pretraining" if name == MUON_PRETRAINING else name
    if not run.data.is_ordered:
        return ""
    is_pretrained = run.model.lora or MODES[run.mode].weights_sha256(run)
    return recipe_name(pretrained=bool(is_pretrained))


def _moe_table(run: RunSpec, recipe: str) -> dict[str, Any] | None:
    if not run.model.has_tokenizer:
        return None
    model = run.model.require(HuggingFaceSpec)
    if model.mixture is None:
        return None
    return {
        "grid": [model.mixture.experts],
        "k": model.mixture.active,
        "hidden": expert_hidden(model),
        "recipe": recipe,
        "trunk_codec": "e3m0",
        "average_every": _LOCAL_STEPS,
        "snapshot_every_s": _BACKUP_S,
    }
