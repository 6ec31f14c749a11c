"""A small Qwen3-MoE, which plain `transformers` pretrains on one text and scores on another."""

from __future__ import annotations

import argparse
import inspect
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, Final

import torch
import transformers
from torch import Tensor

from testkit.swarm.export.gguf.exports import write_mixture

CONTEXT: Final = 64
_PRETRAINING_STEPS: Final = 400
_BATCH: Final = 16
_TESTED_EVERY: Final = 10
_PASSAGE_WORDS: Final = 100


@dataclass(frozen=True, slots=True)
class Inputs:
    base: Path
    text: Path
    test_text: str
    """No node sees it."""

    @torch.no_grad()
    def test_loss(self, folder: Path) -> float:
        model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        rows = _sequences(folder, self.test_text)
        return float(model(rows, labels=rows, output_router_logits=False).loss)


def write_inputs(folder: Path, seed: int) -> Inputs:
    """The model learns Python's reference manual. The run then tunes it on source code."""
    base = folder / "base"
    write: Any = write_mixture
    write(base, num_hidden_layers=2, num_experts=6, initializer_range=0.02)
    _pretrain(base, " ".join(" ".join(topics.values()).split()), seed)
    words = inspect.getsource(argparse).split()
    starts = range(0, len(words), _PASSAGE_WORDS)
    passages = [" ".join(words[start : start + _PASSAGE_WORDS]) for start in starts]
    tested = passages[::_TESTED_EVERY]
    del passages[::_TESTED_EVERY]
    text = folder / "text.txt"
    text.write_text("\n\n".join(passages))
    return Inputs(base, text, "\n\n".join(tested))


def _pretrain(base: Path, text: str, seed: int) -> None:
    model = transformers.AutoModelForCausalLM.from_pretrained(base).train()
    rows = _sequences(base, text)
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
    generator = torch.Generator().manual_seed(seed)
    for index in torch.randint(len(rows), (_PRETRAINING_STEPS, _BATCH), generator=generator):
        model(rows[index], labels=rows[index], output_router_logits=True).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.save_pretrained(base)


def _sequences(folder: Path, text: str) -> Tensor:
    tokens = transformers.AutoTokenizer.from_pretrained(folder).encode(text, verbose=False)
    return torch.tensor(tokens).unfold(0, CONTEXT, CONTEXT)
