"""Daemons that download one stage each train the model that its files describe."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from benchmarks.memory.pipeline import measure_lora, measure_replicas
from testkit.swarm.huggingface.folders import make_folder

pytestmark = [pytest.mark.process, pytest.mark.slow]


def test_joiners_download_their_stage_and_export_the_whole_model(tmp_path: Path) -> None:
    model = make_folder(tmp_path / "base", hidden_size=128, intermediate_size=8192)
    figures = measure_lora(model, tmp_path, context=16)
    whole_gb = (model / "model.safetensors").stat().st_size / 1e9
    for joiner in figures["daemons"][1:]:
        assert 0.3 * whole_gb < joiner["weights_downloaded_gb"] < 0.5 * whole_gb
    base, merged = (load_file(tmp_path / name / "model.safetensors") for name in ("base", "merged"))
    assert base.keys() == merged.keys()
    for name, tensor in base.items():
        assert (merged[name] - tensor).norm() < 0.5 * tensor.norm()
    adapters = load_file(tmp_path / "adapters" / "adapter_model.safetensors")
    assert all(torch.any(tensor != 0) for tensor in adapters.values())


def test_a_replica_of_the_only_stage_downloads_the_whole_model(tmp_path: Path) -> None:
    model = make_folder(tmp_path / "base", intermediate_size=4096)
    assert measure_replicas(model, tmp_path, context=16)["replicas_equal"]
