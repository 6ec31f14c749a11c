"""A pipeline stage of a Hugging Face model takes no memory that it does not need."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from murmura.swarm.inputs.huggingface import frozen
from murmura.swarm.inputs.huggingface.network import build
from murmura.swarm.inputs.huggingface.opening import describe, stage_outline
from murmura.swarm.inputs.models.cut import cut_of
from testkit.swarm.huggingface.folders import make_folder

pytestmark = pytest.mark.slow


def test_a_chunked_loss_never_widens_a_whole_matrix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = replace(describe(make_folder(tmp_path), tied=False, rank=2)[0], base_bits=16)
    stage = build(spec, cut_of(layers=3, stages=3, stage=2), 0)
    stage.activation_budget = 0
    monkeypatch.setattr(frozen, "_CPU_ELEMENTS", 256)
    monkeypatch.delattr(frozen.FrozenWeight, "widened")
    x = torch.randn(2, 8, spec.width, requires_grad=True)
    torch.autograd.grad(stage.loss(x, torch.ones(2, 8, dtype=torch.int32)).sum(), x)
    assert stage.can_chunk


@pytest.mark.parametrize("rank", [0, 2])
def test_an_outline_has_the_trained_parameters_of_its_stage(tmp_path: Path, rank: int) -> None:
    def trained(module: torch.nn.Module) -> dict[str, object]:
        return {n: (p.shape, p.dtype) for n, p in module.named_parameters() if p.requires_grad}

    spec, _ = describe(make_folder(tmp_path, tie_word_embeddings=True), tied=False, rank=rank)
    for stages, stage in [(1, 0), (3, 0), (3, 1), (3, 2)]:
        cut = cut_of(layers=3, stages=stages, stage=stage)
        outline = stage_outline(spec, cut)
        assert all(parameter.is_meta for parameter in outline.parameters())
        assert trained(outline) == trained(build(spec, cut, 0))
