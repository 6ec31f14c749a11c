"""Trains and exports a shrunken checkpoint, and compares it with `transformers` and `peft`."""

from __future__ import annotations

import functools
import re
from pathlib import Path
from typing import Any

import torch
import transformers
from peft import PeftModel

from murmura.swarm.inputs.huggingface.cutting import check_cached
from murmura.swarm.inputs.huggingface.stored import StoredTensors
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.inputs.model_files.folder import weight_files
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from testkit.catalogue.checkpoint import Checkpoint
from testkit.catalogue.creating import new
from testkit.catalogue.folders import write_shrunken

_TOKENS = torch.randint(3, 300, (2, 21), generator=torch.Generator().manual_seed(0))
_INPUTS, _TARGETS = _TOKENS[:, :-1], _TOKENS[:, 1:]
_DERIVED = re.compile(r"\.(attn\.bias|attention\.bias|masked_bias|inv_freq)$")
"""Buffers that older versions of the library stored."""
_TOLERANCE = 2e-4
"""Relative to the largest logit."""


def check_tuning(checkpoint: Checkpoint, folder: Path, *, stages: int, bits: int | None) -> None:
    """Raise AssertionError, or the product's own error. With `bits`, it trains adapters."""
    stages = 1 if checkpoint.no_pipeline else stages
    base = write_shrunken(checkpoint, folder / "base")
    options = ["--no-rehearse", *(["--stages", str(stages)] if stages > 1 else [])]
    options += ["--lora", "4", "--base-bits", str(bits)] if bits else ["--all-weights"]
    run = new(str(base), folder, *options)
    parts = [build_stage(run.model, stages, stage, 0) for stage in range(stages)]
    model = torch.nn.Sequential(*parts)
    before = model(_INPUTS).detach()
    parameters = _train(parts)
    after = model(_INPUTS).detach()
    assert _distance(before, after) > 10 * _TOLERANCE, "training has changed too little"

    export = functools.partial(save_model, dtype="float32")
    export(tuned := folder / "tuned", run, parameters, describe(run, 2), merge=bool(bits))
    _compare(_load(checkpoint, tuned), after, "the export")
    lost = {name for name in _names(base) - _names(tuned) if not _DERIVED.search(name)}
    lost -= {"lm_head.weight"} if checkpoint.stores_tied_head else set()
    assert not lost, f"the export lacks {len(lost)} tensors, such as {min(lost)}"
    if bits != 4:
        source = _load(checkpoint, base)
        _compare(source, before, "the source")
    if bits == 32:
        export(folder / "adapters", run, parameters, describe(run, 2))
        _compare(PeftModel.from_pretrained(source, folder / "adapters"), after, "the adapters")
    if stages > 1:
        check_cached(base)


def _train(parts: list[Any]) -> dict[str, torch.Tensor]:
    trained = {n: p for part in parts for n, p in part.named_parameters() if p.requires_grad}
    optimizer = torch.optim.Adam(trained.values(), lr=2e-3)
    losses = []
    for _ in range(2):
        optimizer.zero_grad()
        loss = parts[-1].loss(torch.nn.Sequential(*parts[:-1])(_INPUTS), _TARGETS).mean()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert losses[1] < losses[0], f"the loss does not fall: {losses}"
    return {name: parameter.detach() for name, parameter in trained.items()}


def _load(checkpoint: Checkpoint, folder: Path) -> Any:
    """Adapters are written for the causal class, which Mistral 3 lacks."""
    is_source = folder.name == "base"
    config = checkpoint.config
    has_encoder = config["model_type"] == "mistral3" if is_source else "text_config" in config
    auto = (
        transformers.AutoModelForImageTextToText
        if has_encoder
        else transformers.AutoModelForCausalLM
    )
    model, report = auto.from_pretrained(
        folder, dtype=torch.float32, output_loading_info=True, trust_remote_code=False
    )
    assert not report["missing_keys"], f"{folder.name} lacks {report['missing_keys']}"
    if checkpoint.quantization and is_source:  # such weights are widened to 16 bits
        for parameter in model.parameters():
            parameter.data = parameter.data.bfloat16().float()
    return model


def _names(folder: Path) -> set[str]:
    """GPT-2 is published without its prefix, and saved with it."""
    return {n.removeprefix("transformer.") for n in StoredTensors(weight_files(folder)).entries}


@torch.no_grad()
def _compare(model: Any, logits: torch.Tensor, what: str) -> None:
    distance = _distance(model(input_ids=_INPUTS, use_cache=False).logits, logits)
    assert distance <= _TOLERANCE, f"the logits of {what} differ by {distance:.2g}"


def _distance(first: torch.Tensor, second: torch.Tensor) -> float:
    return float((first - second).abs().max() / first.abs().max())
