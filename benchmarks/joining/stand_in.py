"""The small pretrained models and the text of all jobs."""

from __future__ import annotations

from pathlib import Path
from pydoc_data.topics import topics
from typing import Final

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from testkit.swarm.export.gguf.exports import write_mixture
from testkit.swarm.huggingface.families import write_family

_PRETRAINED_CHARACTERS: Final = 200_000
_TUNED_CHARACTERS: Final = 100_000
_STEPS: Final = 150
_CONTEXT: Final = 32


def write_stand_ins(folder: Path) -> None:
    """Pretrain `base` and `mixture` on Python's manual. `text.txt` has a later part, in capitals."""
    text = "\n\n".join(topics.values())
    sizes = {
        "hidden_size": 128,
        "head_dim": 32,
        "num_key_value_heads": 4,
        "initializer_range": 0.02,
    }
    dense = write_family("smollm2", folder / "base", intermediate_size=512, **sizes)
    mixture = write_mixture(folder / "mixture", num_experts=8, moe_intermediate_size=64, **sizes)
    for model in (dense, mixture):
        _pretrain(model, text[:_PRETRAINED_CHARACTERS])
    (folder / "text.txt").write_text(text[_PRETRAINED_CHARACTERS:][:_TUNED_CHARACTERS].upper())


def _pretrain(folder: Path, text: str) -> None:
    model = AutoModelForCausalLM.from_pretrained(folder)
    ids = torch.tensor(AutoTokenizer.from_pretrained(folder)(text).input_ids)
    optimizer = torch.optim.AdamW(model.parameters(), 2e-3)
    torch.manual_seed(0)
    for _ in range(_STEPS):
        starts = torch.randint(len(ids) - _CONTEXT, (8,))
        rows = torch.stack([ids[start : start + _CONTEXT] for start in starts])
        optimizer.zero_grad()
        model(rows, labels=rows).loss.backward()
        optimizer.step()
    model.save_pretrained(folder)
