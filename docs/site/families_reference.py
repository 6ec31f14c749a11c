"""The tables of architectures and published models, from the data that tests them."""

from __future__ import annotations

from collections.abc import Iterator

from testkit.catalogue.checkpoint import Checkpoint
from testkit.catalogue.memory import CONTEXT, need_bytes, run_of, spec_of
from testkit.catalogue.models import CATALOGUE
from testkit.swarm.huggingface.matrix import CURRENT, ENCODERS, NO_PIPELINE


def page() -> Iterator[str]:
    yield "# Tested architectures"
    yield (
        "`make reference` generates this page from the test matrix. A tiny model of each"
        " architecture is trained whole, with LoRA and with QLoRA, and exported. Its loss and"
        " generated text must equal those of `transformers` and `peft`. Other causal language"
        " models [may work too](formats.md#models)."
    )
    header = ["| `model_type` | Pipeline stages | Image encoder |", "|---|---|---|"]
    yield "\n".join([*header, *map(_row, CURRENT)])
    yield "## Published models"
    yield (
        "`murmura new` is tested with the dimensions, tensors and files of each of these models,"
        " whole and in stages, with empty weights and a substitute tokenizer. A shrunken copy is"
        " trained, exported and compared with `transformers`. The last column says which have also"
        " been trained with their real weights. [The catalogue](../../testkit/catalogue/models.py)"
        " gives the source of each fact, and marks the unconfirmed ones."
    )
    yield (
        "Sizes are in GB (2³⁰ bytes). Memory is the forecast minimum for one node on a CPU, with"
        f" sequences of {CONTEXT} tokens. LoRA has rank 16 and 16-bit weights, and QLoRA has 4-bit"
        " weights. `murmura new` [forecasts it](../performance.md) for your data and machines. For"
        " QLoRA on Gemma 4 E2B, add 3 GB: the forecast overlooks that its per-layer embeddings"
        " keep 16 bits. MXFP4 and block-wise FP8 weights are widened first, so they need as much"
        " as others. bitsandbytes NF4 needs about as much as QLoRA; AWQ and GPTQ are refused."
        " Adapters need less if their base is [streamed](../performance.md#models-that-exceed-the-card)."
        " A member that downloads over 40 GB needs `--fetch-max-mb`."
    )
    header = [
        "| Model | `model_type` | Parameters | Download | Full tuning | LoRA | QLoRA"
        " | QLoRA, largest of 4 stages | Real weights |",
        "|---|---|--:|--:|--:|--:|--:|--:|---|",
    ]
    yield "\n".join([*header, *map(_model_row, CATALOGUE.values())])


def _model_row(model: Checkpoint) -> str:
    stored = _size(sum(tensor.nbytes for tensor in model.tensors().values()))
    cells = (
        model.name,
        model.config["model_type"],
        f"{spec_of(model).parameters / 1e9:.1f}B",
        f"{stored} ({model.quantization.upper()})" if model.quantization else stored,
        *(_size(need_bytes(run_of(model, bits=bits))) for bits in (None, 16, 4)),
        "Refused" if model.no_pipeline else _size(need_bytes(run_of(model, bits=4, stages=4))),
        "Yes" if model.has_run else "No",
    )
    return f"| {' | '.join(cells)} |"


def _size(count: int) -> str:
    size = count / 2**30
    return f"{size:.1f}" if size < 10 else f"{size:,.0f}"


def _row(name: str) -> str:
    stages = f"Refused: later layers {NO_PIPELINE[name]}" if name in NO_PIPELINE else "Yes"
    encoder = "Exported unchanged" if name.split()[0] in ENCODERS else "None"
    return f"| {name} | {stages} | {encoder} |"
