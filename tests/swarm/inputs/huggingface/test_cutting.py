"""Every architecture that a pipeline may cut gives in stages what it gives whole; another one is refused by name."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface import cutting
from murmura.swarm.inputs.huggingface.cutting import check_cut
from murmura.swarm.inputs.huggingface.opening import describe
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.inputs.models.cut import cut_for, cut_of
from testkit.swarm.huggingface.folders import VOCABULARY, make_folder
from tests.swarm.inputs.huggingface.architectures import ARCHITECTURES, folder_of

TOKENS = torch.randint(3, VOCABULARY, (2, 17), generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("kind", ARCHITECTURES)
def test_an_architecture_is_cut(tmp_path: Path, kind: str) -> None:
    check_cut(folder_of(tmp_path / kind, kind))


@pytest.mark.parametrize("kind", ["granite", "granitemoe", "granitemoeshared", "hyperclovax"])
def test_only_the_first_stage_applies_the_embedding_multiplier(tmp_path: Path, kind: str) -> None:
    multipliers = {"embedding_multiplier": 12.0, "residual_multiplier": 0.22, "logits_scaling": 6.0}
    folder = folder_of(tmp_path / kind, kind, **multipliers)
    check_cut(folder)
    cutting.check_cached(folder)


@pytest.mark.parametrize("kind", ["opt", "ctrl"])
def test_what_does_not_cut_equal_is_refused_by_name(tmp_path: Path, kind: str) -> None:
    with pytest.raises(DataError, match=f"(?i){kind}"):
        check_cut(folder_of(tmp_path / kind, kind))


def test_a_model_with_fewer_layers_than_the_trial_has_stages_is_cut(tmp_path: Path) -> None:
    check_cut(folder_of(tmp_path / "model", "qwen3", num_hidden_layers=2))


def test_a_copy_that_stays_large_is_not_built(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cutting, "bare", None)
    with pytest.raises(DataError, match=r"smallest copy has 67,\d+,\d+ parameters"):
        check_cut(folder_of(tmp_path / "model", "gpt2", max_position_embeddings=1 << 20))


@pytest.mark.sampled
@pytest.mark.parametrize("weights", [True, False])
@pytest.mark.parametrize("kind", ["llama", "qwen3_moe", "gpt2"])
def test_stages_have_the_whole_models_weights_under_its_names(
    tmp_path: Path, kind: str, weights: bool
) -> None:
    """Also where the library keeps tensors in another form than the files have (mixtures of experts)."""
    folder = make_folder(tmp_path / "model", kind=kind, weights=weights, tie_word_embeddings=True)
    spec, _ = describe(folder, tied=False)
    whole = build_stage(spec, 1, 0, 5)
    stages = [build_stage(spec, 3, stage, 5) for stage in range(3)]
    names = [name for stage in stages for name, _ in stage.named_parameters()]
    found = {name: p for stage in stages for name, p in stage.named_parameters()}
    wanted = dict(whole.named_parameters())
    assert sorted(names) == sorted(wanted)
    assert all(torch.equal(found[name], tensor) for name, tensor in wanted.items())
    assert sum(p.numel() for p in wanted.values()) == spec.parameters
    x, targets = TOKENS[:, :-1], TOKENS[:, 1:]
    with torch.no_grad():
        lost = whole.loss(x, targets)
        for stage in stages[:-1]:
            x = stage(x)
        torch.testing.assert_close(stages[-1].loss(x, targets), lost)


@pytest.mark.parametrize("prefix", ["transformer.", ""])
def test_a_stage_reads_its_own_weights_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, prefix: str
) -> None:
    """Also of files that name the tensors without the whole model's prefix, as those of gpt2 do."""
    folder = make_folder(tmp_path / "model", kind="gpt2", tie_word_embeddings=True)
    weights = load_file(folder / "model.safetensors")
    renamed = {prefix + name.removeprefix("transformer."): t for name, t in weights.items()}
    save_file(renamed, folder / "model.safetensors", {"format": "pt"})
    spec, _ = describe(folder, tied=False)
    whole = dict(build_stage(spec, 1, 0, 5).named_parameters())
    monkeypatch.setattr(cutting, "build_whole", None)
    for stage in range(3):
        for name, parameter in build_stage(spec, 3, stage, 5).named_parameters():
            assert torch.equal(parameter, whole[name])


def test_the_output_of_a_small_model_counts_as_layers() -> None:
    model = HuggingFaceSpec(
        kind="huggingface",
        sha256="0" * 64,
        parameters=162_826_560,
        layers=30,
        width=576,
        vocabulary=49152,
    )
    sizes = [len(cut_for(model, stages=3, stage=stage).layers) for stage in range(3)]
    assert sizes == [13, 12, 5]
    large = dataclasses.replace(model, parameters=7_000_000_000, vocabulary=1000)
    assert len(cut_for(large, stages=3, stage=2).layers) == 10


@pytest.mark.parametrize("layers", range(1, 12))
@pytest.mark.parametrize("head", [0, 1, 3, 20])
def test_each_layer_is_in_one_stage_whatever_the_output_costs(layers: int, head: int) -> None:
    for stages in range(1, layers + 1):
        cuts = [cut_of(layers=layers, stages=stages, stage=s, head=head) for s in range(stages)]
        assert [index for cut in cuts for index in cut.layers] == list(range(layers))
        assert all(len(cut.layers) for cut in cuts)
        assert [cut.is_first for cut in cuts].index(True) == 0
        assert [cut.is_last for cut in cuts].index(True) == stages - 1


def test_a_config_that_makes_no_model_is_refused(tmp_path: Path) -> None:
    folder = folder_of(tmp_path / "x", "llama")
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(
        json.dumps(config | {"rope_parameters": {"rope_type": "own"}})
    )
    with pytest.raises(DataError):
        check_cut(folder)
