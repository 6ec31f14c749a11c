"""A whole model is checked before its weights are downloaded."""

from dataclasses import replace
from unittest import mock

import pytest
from huggingface_hub import snapshot_download
from safetensors.torch import load_file, save_file

from murmura.node.commands.create.hub import model_on_disk
from murmura.node.errors import ConfigError
from murmura.protocols.run.files import digest_of
from murmura.swarm.inputs.files.hub_model import HubModel
from murmura.swarm.inputs.files.weights import header_span
from murmura.swarm.inputs.huggingface.hub import download, find_revision
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.model_files.folder import PARTIAL_LIST, files_in
from testkit.fakes.local_hub import COMMIT, MODEL
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder
from testkit.swarm.huggingface.published import update_json
from testkit.swarm.huggingface.quantized import make_fp8, make_nf4

BITSANDBYTES = {"quant_method": "bitsandbytes"}


def fetch():
    return model_on_disk(MODEL, meter=lambda _: True)


def test_exactly_the_indexed_shards_are_downloaded_once(tmp_path, serve):
    source = make_fp8(tmp_path / "source")
    (source / "model-00001-of-00009.safetensors").write_bytes(b"stale")
    hub = serve(source, kind="model")
    folder = fetch()
    assert files_in(find_revision(MODEL, COMMIT), 2) == files_in(source, 2)
    assert not [each for each in hub.downloads if "00009" in each.name]
    hub.downloads.clear()
    assert fetch() == folder
    assert not hub.downloads
    hub.is_down = True
    assert fetch() == folder
    (find_revision(MODEL, COMMIT) / "scales.safetensors").unlink()
    with pytest.raises(ConfigError, match="could be downloaded"):
        fetch()


def test_the_commit_that_was_checked_is_downloaded_and_then_found_offline(tmp_path, serve):
    hub = serve(make_fp8(tmp_path / "source"), kind="model")
    with mock.patch("huggingface_hub.snapshot_download", wraps=snapshot_download) as fetching:
        folder = model_on_disk(MODEL)
    online = [call for call in fetching.mock_calls if not call.kwargs.get("local_files_only")]
    assert [call.kwargs["revision"] for call in online] == [COMMIT]
    hub.is_down = True
    assert model_on_disk(MODEL, say=lambda _: None) == folder


def test_a_tokenizer_is_downloaded_without_weights_and_then_found_offline(tmp_path, serve):
    hub = serve(make_fp8(tmp_path / "source"), kind="model")
    folder = download(MODEL, patterns=["tokenizer.json"], needs_weights=False)
    assert [path.name for path in folder.iterdir()] == ["tokenizer.json"]
    hub.is_down = True
    assert download(MODEL, patterns=["tokenizer.json"], needs_weights=False) == folder


def test_a_whole_16_bit_model_from_the_hub_is_forecast_as_it_is_stored(tmp_path):
    source = make_folder(tmp_path / "source")
    weights = source / "model.safetensors"
    save_file({name: each.bfloat16() for name, each in load_file(weights).items()}, weights)
    data = write_rows(tmp_path / "faq.jsonl", faq(12))
    model = replace(new(data, source, rank=2, base_bits=32).model, hub=MODEL, revision=COMMIT)
    assert model_kind(model).as_stored().base_bits == 16
    (source / PARTIAL_LIST).touch()
    assert model_kind(model).as_stored().base_bits == 32


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"quantization_config": {"quant_method": "gptq"}}, "are quantized with 'gptq'"),
        ({"quantization_config": BITSANDBYTES}, "are quantized with int8 from bitsandbytes"),
        ({"quantization_config": BITSANDBYTES | {"load_in_4bit": True}}, "are quantized with FP4"),
        ({"quantization_config": None}, "are quantized .* F8_E4M3"),
        ({"model_type": "own"}, "is of type 'own'"),
        ({}, "has no tokenizer.json"),
    ],
)
def test_a_refusal_costs_only_headers(tmp_path, serve, change, says):
    source = make_fp8(tmp_path / "source")
    update_json(source / "config.json", change)
    if not change:
        (source / "tokenizer.json").unlink()
    hub = serve(source, kind="model")
    with pytest.raises(ConfigError, match=f"{MODEL} {says}"):
        fetch()
    sent = sum(each.byte_count for each in hub.downloads if each.name == "codes.safetensors")
    assert sent <= header_span(source / "codes.safetensors").stop


def test_an_nf4_model_is_planned_or_refused_from_its_headers(tmp_path, serve):
    source = make_nf4(tmp_path / "source")
    hub, data = serve(source, kind="model"), write_rows(tmp_path / "faq.jsonl", faq(12))
    with pytest.raises(ConfigError, match=f"{MODEL} is a bitsandbytes NF4 checkpoint"):
        new(data, MODEL, all_weights=True)
    sent = sum(each.byte_count for each in hub.downloads if each.name == "codes.safetensors")
    assert sent <= header_span(source / "codes.safetensors").stop
    split = new(data, MODEL, stages=2).model
    assert not split.folder
    assert split.nf4_parameters == new(data, source).model.nf4_parameters


@pytest.mark.parametrize("version", [2, 3])
def test_runs_from_before_the_processors_template_was_hashed_find_their_model(
    tmp_path, serve, version
):
    source = make_fp8(tmp_path / "source")
    before = files_in(source, 2)
    update_json(source / "chat_template.json", {"chat_template": "x"})
    files = files_in(source, version)
    assert (files == before) == (version == 2)
    serve(source, kind="model")
    model = HubModel.at(MODEL, COMMIT, uses_token=False)
    assert model.write_small_files(tmp_path, sha256=digest_of(files)) == files
