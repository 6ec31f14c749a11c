"""Exports a model, and edits the files of one."""

from __future__ import annotations

from pathlib import Path

import torch

from murmura.swarm.inputs.huggingface.network import WHOLE, build
from murmura.swarm.inputs.huggingface.opening import describe
from murmura.swarm.results.export.huggingface.saving import save_folder
from tests.swarm.inputs.huggingface.runs import TOKENS


def export(
    source: Path,
    path: Path,
    *,
    rank: int = 0,
    merge: bool = False,
    tied: bool | None = None,
    step: int = 1,
    files: int = 1,
) -> torch.Tensor:
    """Perturb a model in place of training, export it, and return its logits."""
    spec, _ = describe(source, tied=tied, rank=rank, files=files)
    module = build(spec, WHOLE, 0).eval()
    trained = {name: p.detach() for name, p in module.named_parameters() if p.requires_grad}
    generator = torch.Generator().manual_seed(step)
    for tensor in trained.values():
        tensor.add_(torch.randn(tensor.shape, generator=generator), alpha=0.01)
    save_folder(path, spec, trained, {"run": "x", "run_id": "0" * 64, "step": step}, merge=merge)
    return module.forward(TOKENS)
