"""Score exports with `transformers` and `peft` alone."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import torch
import torch.nn.functional as F
from peft import PeftModel
from safetensors.torch import load_file
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer

_BATCH: Final = 16


def text_loss(export: Path, documents: Sequence[str], base: Path | None = None) -> float:
    """Return the loss per token in nats. With `base`, the export has adapters for that model."""
    tokenizer = AutoTokenizer.from_pretrained(base or export)
    model = AutoModelForCausalLM.from_pretrained(base or export, dtype=torch.float32)
    context = model.config.max_position_embeddings
    tokens = [t for text in documents for t in (*tokenizer.encode(text), tokenizer.eos_token_id)]
    rows = torch.tensor(tokens).unfold(0, context + 1, context)
    tuned = PeftModel.from_pretrained(model, export) if base else model
    return _loss(tuned, rows[:, :-1], rows[:, 1:])


def rows_loss(export: Path, inputs: Tensor, targets: Tensor) -> float:
    return _loss(AutoModelForCausalLM.from_pretrained(export, dtype=torch.float32), inputs, targets)


def count_differing(exports: Sequence[Path]) -> int:
    """Count the exports whose tensors differ from the first's in any bit."""
    first, *others = map(_tensor_bytes, exports)
    assert first
    return sum(other != first for other in others)


def _tensor_bytes(export: Path) -> dict[str, bytes]:
    return {
        name: tensor.view(torch.uint8).numpy().tobytes()
        for file in export.glob("*.safetensors")
        for name, tensor in load_file(file).items()
    }


@torch.no_grad()
def _loss(model: torch.nn.Module, inputs: Tensor, targets: Tensor) -> float:
    model.eval()
    batches = zip(
        torch.split(inputs.long(), _BATCH), torch.split(targets.long(), _BATCH), strict=True
    )
    total = sum(F.cross_entropy(model(x).logits.mT, y, reduction="sum") for x, y in batches)
    return float(total) / targets.numel()
