"""The table of supported architectures, from the matrix that tests them."""

from __future__ import annotations

from collections.abc import Iterator

from testkit.swarm.huggingface.matrix import CURRENT, ENCODERS, NO_PIPELINE


def page() -> Iterator[str]:
    yield "# Tested architectures"
    yield (
        "`make reference` generates this page from the test matrix. A tiny model of each"
        " architecture is trained whole, with LoRA and with QLoRA, and exported. Its loss and"
        " generated text must equal those of `transformers` and `peft`. Other causal language"
        " models [may work too](../run.md#model-hugging-face)."
    )
    header = ["| `model_type` | Pipeline stages | Image encoder |", "|---|---|---|"]
    yield "\n".join([*header, *map(_row, CURRENT)])


def _row(name: str) -> str:
    stages = f"Refused: later layers {NO_PIPELINE[name]}" if name in NO_PIPELINE else "Yes"
    encoder = "Exported unchanged" if name.split()[0] in ENCODERS else "None"
    return f"| {name} | {stages} | {encoder} |"
