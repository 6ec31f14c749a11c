"""MXFP4 and FP8 checkpoints train and export as the models that `transformers` makes of them."""

import pytest
import torch

from murmura.moe.huggingface.model import ExpertSource
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.files.weights import stage_tensors
from murmura.swarm.inputs.huggingface.network import WHOLE, build
from murmura.swarm.inputs.huggingface.opening import describe
from murmura.swarm.inputs.huggingface.stored import StoredTensors
from murmura.swarm.inputs.model_files.folder import read_json, weight_files
from murmura.swarm.inputs.models.cut import cut_of
from murmura.swarm.results.export.huggingface.precision import stored_dtype
from testkit.swarm.export.models import load
from testkit.swarm.huggingface.folders import make_folder
from testkit.swarm.huggingface.published import update_json
from testkit.swarm.huggingface.quantized import make_fp8, make_mxfp4, read_tensors, write_shards
from tests.swarm.inputs.huggingface.runs import TOKENS
from tests.swarm.results.export.saving import export

KEY = "model.layers.0.self_attn.q_proj.weight"
both_formats = pytest.mark.parametrize("make", [make_mxfp4, make_fp8])


def widened_by_library(folder):
    settings = read_json(folder / "config.json")["quantization_config"]
    update_json(folder / "config.json", {"quantization_config": settings | {"dequantize": True}})
    return load(folder).float()


@both_formats
def test_a_whole_model_and_stages_with_only_their_tensors_match_the_library(tmp_path, make):
    folder = make(tmp_path)
    expected = widened_by_library(folder)(TOKENS).logits
    spec, _ = describe(folder, rank=2, files=2)
    assert stored_dtype(weight_files(folder)) == "bfloat16"
    torch.testing.assert_close(build(spec, WHOLE, 0)(TOKENS), expected)
    tensors, x = read_tensors(folder), TOKENS
    for stage in range(3):
        cut = cut_of(layers=3, stages=3, stage=stage)
        own = stage_tensors(tensors, cut, tied=False)
        assert len(own) < len(tensors) / 2
        # A shard may also have another stage's codes, without their scales.
        others = {name: torch.zeros_like(t) for name, t in tensors.items() if "_scale" not in name}
        write_shards(folder, others | {name: tensors[name] for name in own})
        x = build(spec, cut, 0)(x)
    torch.testing.assert_close(x, expected)


@both_formats
@pytest.mark.parametrize(("rank", "merge"), [(0, False), (2, False), (2, True)])
@pytest.mark.slow
def test_exports_load_without_murmura(tmp_path, make, rank, merge):
    from peft import PeftModel

    source, path = make(tmp_path / "source"), tmp_path / "tuned"
    expected = export(source, path, rank=rank, merge=merge, files=2)
    if rank and not merge:
        model = PeftModel.from_pretrained(widened_by_library(source), path)
    else:
        assert "quant" not in (path / "config.json").read_text()
        assert not [name for name in read_tensors(path) if "_scale" in name or "_blocks" in name]
        model = load(path)
    torch.testing.assert_close(model(TOKENS).logits, expected)


def test_distributed_experts_are_widened_too(tmp_path):
    expected = widened_by_library(make_fp8(tmp_path)).model.layers[1].mlp.experts.gate_up_proj[2]
    source = ExpertSource(describe(tmp_path, files=2)[0], 0)
    assert torch.equal(source.build_at(1, 2).gate_up_proj, expected)


@pytest.mark.parametrize("block", [(24, 20), (7, 1 << 40)])
def test_blocks_at_the_edges_may_be_smaller(tmp_path, block):
    tensors = read_tensors(make_fp8(tmp_path, block))
    rows, columns = (torch.arange(32) // size for size in block)
    expected = tensors[KEY].float() * tensors[f"{KEY}_scale_inv"][rows][:, columns]
    assert torch.equal(StoredTensors(weight_files(tmp_path)).read_all()[KEY], expected.bfloat16())


def test_a_matrix_may_have_a_single_scale(tmp_path):
    codes = torch.tensor([[1.0, -2], [4, 0]]).to(torch.float8_e4m3fn)
    scales = {"a.weight_scale_inv": torch.tensor(0.5), "a.activation_scale": torch.tensor(3.0)}
    write_shards(tmp_path, {"a.weight": codes} | scales)
    settings = {"quant_method": "fp8", "weight_block_size": None}
    update_json(tmp_path / "config.json", {"quantization_config": settings})
    stored = StoredTensors(weight_files(tmp_path))
    assert [stored.read(key).tolist() for key in stored.entries] == [[[0.5, -1], [2, 0]]]


@both_formats
def test_weights_that_their_config_does_not_explain_are_refused_with_advice(tmp_path, make):
    make(tmp_path)
    sizes = ([4, 4], [0, 8], "ab", [8])
    fp8 = [{"quant_method": "fp8", "weight_block_size": size} for size in sizes]
    for settings in (None, 4, {"quant_method": []}, {"quant_method": "awq"}, *fp8):
        update_json(tmp_path / "config.json", {"quantization_config": settings})
        with pytest.raises(DataError, match=r"are quantized .* use the model's 16-bit"):
            describe(tmp_path, files=2)


def test_a_null_quantization_is_none_and_integer_codes_are_never_taken_for_values(tmp_path):
    update_json(make_folder(tmp_path) / "config.json", {"quantization_config": None})
    spec, _ = describe(tmp_path, files=2)
    write_shards(tmp_path, read_tensors(tmp_path) | {KEY: torch.ones(32, 32, dtype=torch.int8)})
    with pytest.raises(DataError, match=f"{KEY} is I8"):
        build(spec, WHOLE, 0)
