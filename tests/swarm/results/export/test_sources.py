"""An export keeps all that its source had, and claims nothing that it lacks."""

import pytest
import torch

from murmura.protocols.run.files import list_of
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.files.weights import stage_tensors
from murmura.swarm.inputs.huggingface.adapters import load_adapters
from murmura.swarm.inputs.huggingface.network import WHOLE, build
from murmura.swarm.inputs.huggingface.opening import describe
from murmura.swarm.inputs.huggingface.untrained import has_untrained_tensors
from murmura.swarm.inputs.model_files.folder import PARTIAL_LIST, files_in, list_version, read_json
from murmura.swarm.inputs.models.cut import cut_of
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from murmura.swarm.results.export.huggingface.saving import save_folder
from testkit.swarm.huggingface.folders import make_folder, transformers
from testkit.swarm.huggingface.published import update_json
from testkit.swarm.huggingface.quantized import make_fp8, make_mxfp4, read_tensors, write_shards
from tests.swarm.results.export.saving import export

LAYER = "model.layers.3.eh_proj.weight"
COUNT = "num_nextn_predict_layers"


@pytest.fixture
def source(tmp_path):
    folder = make_fp8(tmp_path / "source")
    extras = {
        LAYER: torch.ones(8, 16).to(torch.float8_e4m3fn),
        f"{LAYER}_scale_inv": torch.tensor([[3.0]]),
        "mtp.tokens": torch.arange(3),
        "model.layers.0.self_attn.rotary_emb.inv_freq": torch.ones(4),
    }
    write_shards(folder, read_tensors(folder) | extras, lambda n: "mtp" if n in extras else "codes")
    update_json(folder / "config.json", {COUNT: 1})
    return folder


def keep_one_shard(folder):
    (folder / PARTIAL_LIST).write_bytes(list_of(files_in(folder, 2)))
    (folder / "codes.safetensors").rename(folder / "codes.safetensors.sparse")


def export_from_a_stage(source, path, rank):
    spec, _ = describe(source, rank=rank, files=2)
    trained = {n: p for n, p in build(spec, WHOLE, 0).named_parameters() if p.requires_grad}
    keep_one_shard(source)
    assert has_untrained_tensors(spec)
    save_folder(path, spec, trained, {"run": "x", "run_id": "0" * 64, "step": 1})


@pytest.mark.parametrize("rank", [0, 2])
def test_unused_tensors_are_passed_through(source, tmp_path, rank):
    export(source, path := tmp_path / "tuned", rank=rank, merge=bool(rank), files=2)
    found = read_tensors(path)
    assert found.keys() == {name for name in read_tensors(source) if "inv" not in name}
    torch.testing.assert_close(found[LAYER], torch.full((8, 16), 3.0))
    torch.testing.assert_close(found["mtp.tokens"], torch.arange(3))
    assert read_json(path / "config.json")[COUNT] == 1


def test_the_last_stage_keeps_the_prediction_layers():
    cuts = [cut_of(layers=3, stages=3, stage=stage) for stage in range(3)]
    assert [stage_tensors([LAYER], cut, tied=False) for cut in cuts] == [set(), set(), {LAYER}]


def test_a_node_without_them_exports_a_config_that_does_not_announce_them(source, tmp_path, caplog):
    export_from_a_stage(source, path := tmp_path / "tuned", 0)
    assert LAYER not in read_tensors(path)
    assert read_json(path / "config.json")[COUNT] == 0
    assert "omits the base model's unused tensors" in caplog.text


@pytest.mark.parametrize("make", [make_fp8, make_mxfp4])
def test_scales_are_no_reason_to_download_the_whole_source(tmp_path, make):
    spec, _ = describe(make(tmp_path), files=2)
    keep_one_shard(tmp_path)
    assert not has_untrained_tensors(spec)


def test_adapters_never_name_a_stage_as_their_base(source, tmp_path):
    export_from_a_stage(source, path := tmp_path / "tuned", 2)
    assert read_json(path / "adapter_config.json")["base_model_name_or_path"] is None
    with pytest.raises(DataError, match="set base_model_name_or_path"):
        load_adapters(path)


def test_a_processors_template_is_used_unless_the_tokenizer_has_one(tmp_path):
    source, path = make_folder(tmp_path / "source"), tmp_path / "tuned"
    assert list_version(source) == 2
    update_json(source / "chat_template.json", {"chat_template": "processor"})
    assert list_version(source) == 3
    for expected in ("processor", "tokenizer"):
        export(source, path, files=3)
        assert load_tokenizer(source).chat_template == expected
        assert transformers.AutoTokenizer.from_pretrained(path).chat_template == expected
        assert read_json(path / "chat_template.json") == {"chat_template": "processor"}
        update_json(source / "tokenizer_config.json", {"chat_template": "tokenizer"})


def test_named_templates_are_kept_until_another_model_is_exported(tmp_path):
    source, path = make_folder(tmp_path / "source"), tmp_path / "tuned"
    load = transformers.AutoTokenizer.from_pretrained
    templates = {"default": "plain", "rag": "documents"}
    load(source, chat_template=templates).save_pretrained(source)
    export(source, path)
    assert load(path).chat_template == templates
    export(make_folder(tmp_path / "other"), path)
    assert load(path).chat_template is None
