"""Traces TRL's collator and loss, with a bfloat16 or NF4 base, SDPA and fused AdamW."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch import nn

from benchmarks.gpu_cost.steps import Figures
from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import HuggingFaceSpec
from murmura.swarm.inputs.data.sequences import IGNORED
from murmura.swarm.inputs.huggingface.meta import meta_parameters
from murmura.swarm.inputs.model_files.formats import BLOCK
from testkit.devices.costs import Card
from testkit.devices.simulated import CARD
from testkit.devices.tracer import Tracer, patched, tracing


def fastest_trl(run: RunSpec, rows: list[list[int]], card: Card) -> Figures:
    """Return the fastest step that fits, over microbatch sizes with and without checkpointing.

    Rows are sorted by length, as `group_by_length` would leave them. Only this step must fit.
    """
    trainer = _trainer(run.model.require(HuggingFaceSpec))
    examples = [
        {"input_ids": [max(t, ~t) for t in row], "labels": [t if t >= 0 else IGNORED for t in row]}
        for row in sorted(rows, key=len)
    ]
    with tracing(card) as tracer, patched(_triton_kernels(tracer)):
        model = _on_card(trainer.model.train())
        weights = [weight for weight in model.parameters() if weight.requires_grad]
        optimizer = torch.optim.AdamW(weights, fused=True)
        for weight in weights:
            weight.grad = torch.empty_like(weight)
        optimizer.step()  # allocates its state
        step = partial(_step, trainer, optimizer, examples, tracer)
        tried = [each | {"checkpoints": False} for each in _halving(step, len(rows), card)]
        size = _fastest(tried, card)["rows_at_once"]
        nearby = {max(1, size - 1), min(len(rows), size + 1)} - {t["rows_at_once"] for t in tried}
        tried += [step(size) | {"checkpoints": False} for size in sorted(nearby)]
        best = _fastest(tried, card)
        model.activation_checkpointing_enable({"use_reentrant": False})
        too_large = [each["rows_at_once"] for each in tried if each["ms"] < best["ms"]]
        tried += [step(size) | {"checkpoints": True} for size in too_large]
    keys = ("checkpoints", "rows_at_once", "ms", "peak_gib")
    return _fastest(tried, card) | {"tried": [{key: each[key] for key in keys} for each in tried]}


def _halving(step: Callable[[int], Figures], size: int, card: Card) -> Iterator[Figures]:
    """Yield ever smaller microbatches, until one is slower than a larger one that fits."""
    yield (found := step(size))
    while size > 1:
        larger = found
        size = -(-size // 2)
        yield (found := step(size))
        if larger["peak_gib"] <= card.free_gib and found["ms"] > larger["ms"]:
            return


def _fastest(tried: list[Figures], card: Card) -> Figures:
    fitting = (each for each in tried if each["peak_gib"] <= card.free_gib)
    return min(fitting, key=lambda each: each["ms"])


def _step(trainer: Any, optimizer: Any, examples: list[Any], tracer: Tracer, size: int) -> Figures:
    optimizer.zero_grad()
    timeline = tracer.restart()
    tracer.peak_bytes = 0
    for start in range(0, len(examples), size):
        inputs = trainer.data_collator(examples[start : start + size])
        with torch.autocast(CARD.type, torch.bfloat16):
            loss = trainer.compute_loss(trainer.model, {k: v.to(CARD) for k, v in inputs.items()})
        loss.backward()
    nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], 1.0, foreach=True)
    optimizer.step()
    return dict(timeline.figures(), rows_at_once=size, peak_gib=round(tracer.peak_bytes / 2**30, 2))


def _trainer(spec: HuggingFaceSpec) -> Any:
    from datasets import Dataset
    from peft import LoraConfig
    from transformers import AutoTokenizer
    from trl import SFTConfig, SFTTrainer

    assert spec.lora is not None
    trainer = SFTTrainer(
        _library_model(spec),
        args=SFTConfig(spec.folder, use_cpu=True, bf16=False, max_length=None, report_to="none"),
        train_dataset=Dataset.from_list([{"text": "Q"}]),
        processing_class=AutoTokenizer.from_pretrained(spec.folder),
        peft_config=LoraConfig("CAUSAL_LM", r=spec.lora.rank, target_modules="all-linear"),
    )
    if spec.base_bits == 4:  # as TRL does with `bf16`
        trainer.model.to(torch.bfloat16)
    return trainer


def _library_model(spec: HuggingFaceSpec) -> Any:
    from transformers import AutoConfig, AutoModelForCausalLM

    with meta_parameters():
        model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(spec.folder))
    model.is_loaded_in_4bit = spec.base_bits == 4
    for path, module in list(model.named_modules()):
        for name, weight in list(module.named_parameters(recurse=False)):
            setattr(module, name, nn.Parameter(torch.empty(weight.shape, dtype=torch.bfloat16)))
        if model.is_loaded_in_4bit and path.endswith("_proj"):
            model.set_submodule(path, _nf4_layer(module.weight.shape))
    model.tie_weights()
    return model


def _nf4_layer(shape: torch.Size) -> Any:
    import bitsandbytes as bnb

    layer = bnb.nn.Linear4bit(*shape[::-1], False, torch.bfloat16, device="meta")
    scales = torch.empty(shape.numel() // BLOCK)
    state = bnb.functional.QuantState(scales, shape, torch.empty(16), BLOCK, "nf4", torch.bfloat16)
    codes = torch.empty(shape.numel() // 2, 1, dtype=torch.uint8)
    layer.weight = bnb.nn.Params4bit(codes, False, state, bnb_quantized=True)
    layer._apply = lambda convert: None  # see `_on_card`
    return layer


def _on_card(model: Any) -> Any:
    """`Module.to` cannot move the parameters of bitsandbytes to the simulated card."""
    for layer in model.modules():
        if type(layer).__module__.startswith("bitsandbytes"):
            (state := layer.weight.quant_state).to(CARD)
            layer.weight = nn.Parameter(layer.weight.data.to(CARD), requires_grad=False)
            layer.weight.quant_state = state
    return model.to(CARD)


def _triton_kernels(tracer: Tracer) -> dict[str, Any]:
    def kernel(passes: int) -> Any:
        return lambda logits, *_, **__: tracer.timeline.launch("triton", passes * logits.nbytes)

    return {
        "trl.kernels.chunked_logprob._forward_tile": kernel(1),
        "trl.kernels.chunked_logprob._backward_tile": kernel(2),
        "trl.trainer.utils._use_triton": lambda device: True,
    }
