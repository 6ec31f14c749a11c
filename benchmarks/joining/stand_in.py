"""The small pretrained model and the text of all jobs."""

from __future__ import annotations

from pathlib import Path
from pydoc_data.topics import topics
from typing import Final

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from testkit.swarm.huggingface.families import write_family

_PRETRAINED_CHARACTERS: Final = 200_000
_TUNED_CHARACTERS: Final = 100_000
_STEPS: Final = 150
_CONTEXT: Final = 32


def write_stand_in(folder: Path) -> None:
    """Pretrain `base` on Python's manual. `text.txt` has a later part of it, in capitals."""
    text = "\n\n".join(topics.values())
    base = write_family(
        "smollm2",
        folder / "base",
        hidden_size=128,
        intermediate_size=512,
        head_dim=32,
        num_key_value_heads=4,
        initializer_range=0.02,
    )
    model = AutoModelForCausalLM.from_pretrained(base)
    ids = torch.tensor(AutoTokenizer.from_pretrained(base)(text[:_PRETRAINED_CHARACTERS]).input_ids)
    optimizer = torch.optim.AdamW(model.parameters(), 2e-3)
    torch.manual_seed(0)
    for _ in range(_STEPS):
        starts = torch.randint(len(ids) - _CONTEXT, (8,))
        rows = torch.stack([ids[start : start + _CONTEXT] for start in starts])
        optimizer.zero_grad()
        model(rows, labels=rows).loss.backward()
        optimizer.step()
    model.save_pretrained(base)
    (folder / "text.txt").write_text(text[_PRETRAINED_CHARACTERS:][:_TUNED_CHARACTERS].upper())
