"""An export describes the same model as its source, to every reader, and selects no code."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.model_files.folder import read_json
from testkit.swarm.huggingface.folders import make_folder, transformers
from testkit.swarm.huggingface.published import FAMILIES, make_published, update_json
from tests.swarm.inputs.huggingface.runs import TOKENS
from tests.swarm.inputs.model_files.configs import ALIASED, KERNEL
from tests.swarm.results.export.saving import export

FORMS = [{}, {"rank": 2}, {"rank": 2, "merge": True}]


def assert_loads_as(path: Path, logits: torch.Tensor) -> None:
    loaded = transformers.AutoModelForCausalLM.from_pretrained(path)
    torch.testing.assert_close(loaded(TOKENS, use_cache=False).logits, logits, atol=1e-4, rtol=0)


@pytest.mark.parametrize("family", FAMILIES)
def test_the_source_keys_are_kept(tmp_path: Path, family: str) -> None:
    source, path = make_published(tmp_path / "model", family), tmp_path / "tuned"
    assert_loads_as(path, export(source, path))
    config = read_json(path / "config.json")
    assert config.items() >= FAMILIES[family].items()
    assert "rope_parameters" not in config
    assert config["dtype"] == config["torch_dtype"] == "float32"


@pytest.mark.sampled
@pytest.mark.parametrize("family", ["llama 3", "lfm2"])
@pytest.mark.parametrize(("tied", "rank"), [(True, 2), (False, 2), (False, 0)])
def test_merged_and_untied_exports(tmp_path: Path, family: str, tied: bool, rank: int) -> None:
    source, path = make_published(tmp_path / "model", family), tmp_path / "tuned"
    assert_loads_as(path, export(source, path, tied=tied, rank=rank, merge=bool(rank)))
    assert read_json(path / "config.json")["rope_theta"] == 500
    assert transformers.AutoConfig.from_pretrained(path).tie_word_embeddings is tied


@pytest.mark.parametrize(
    "family", ["llama 2", "llama 3", "qwen2", "gemma3_text", "phi", "phi3", "gpt_neox"]
)
def test_a_transformers_5_source_gains_the_legacy_keys(tmp_path: Path, family: str) -> None:
    source, path = make_published(tmp_path / "model", family, resaved=True), tmp_path / "tuned"
    logits = export(source, path)
    assert_loads_as(path, logits)
    config = read_json(path / "config.json")
    del config["rope_parameters"]  # older readers ignore it
    (path / "config.json").write_text(json.dumps(config))
    assert_loads_as(path, logits)


@pytest.mark.parametrize("form", FORMS)
def test_no_file_passes_on_hostile_keys(tmp_path: Path, form: dict[str, Any]) -> None:
    source, path = make_folder(tmp_path / "model"), tmp_path / "tuned"
    hostile = {
        "auto_map": {"AutoTokenizer": [f"{KERNEL}--own.Tokenizer", None]},
        "task_specific_params": {"text-generation": {"custom_generate": KERNEL}},
        "trust_remote_code": True,
        **dict.fromkeys(("custom_generate", "tokenizer_file", "gguf_file"), KERNEL),
    }
    update_json(source / "config.json", hostile)
    legitimate: dict[str, dict[str, Any]] = {
        "tokenizer_config.json": {"chat_template": "x" * 2**20, "add_bos_token": True},
        "special_tokens_map.json": {"eos_token": {"content": "</s>"}},
        "generation_config.json": {"eos_token_id": [2, 3], "stop_strings": ["</s>"]},
    }
    for name, data in legitimate.items():
        update_json(source / name, data | hostile | ALIASED | {"attn_implementation": KERNEL})
    export(source, path, **form)
    assert not [file for file in path.iterdir() if b"auto_map" in file.read_bytes()]
    for file in path.glob("*.json"):
        data = json.loads(file.read_text())
        assert not data.keys() & {*hostile, *ALIASED, "attn_implementation"}
        assert data.items() >= legitimate.get(file.name, {}).items()
    assert transformers.AutoTokenizer.from_pretrained(path).eos_token == "</s>"


@pytest.mark.parametrize("hostile", [ALIASED, {"attn_implementation": {"": KERNEL}}])
def test_adapters_do_not_refer_to_a_hostile_base(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hostile: dict[str, Any]
) -> None:
    monkeypatch.setattr("transformers.integrations.hub_kernels.get_kernel", None)
    source, path = make_folder(tmp_path / "model"), tmp_path / "tuned"
    update_json(source / "config.json", hostile)
    with pytest.raises(DataError, match="--merged"):
        export(source, path, rank=2)
    assert_loads_as(path, export(source, path, rank=2, merge=True))
    assert not read_json(path / "config.json").keys() & hostile.keys()


def test_an_unreadable_optional_file_does_not_block_the_export(tmp_path: Path) -> None:
    source, path = make_folder(tmp_path / "model"), tmp_path / "tuned"
    (source / "special_tokens_map.json").write_text("{")
    export(source, path)
    assert not (path / "special_tokens_map.json").exists()


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.sampled
@pytest.mark.guard
def test_exporting_again_replaces_the_model(tmp_path: Path, form: dict[str, Any]) -> None:
    source, path = make_folder(tmp_path / "model"), tmp_path / "tuned"
    export(source, path, **form)
    logits = export(source, path, step=2, **form)
    torch.testing.assert_close(open_folder(path).module(TOKENS), logits)


@pytest.mark.parametrize(("merge", "name"), [(True, "tuned-merged"), (False, "tuned-adapters")])
def test_another_form_is_refused_with_advice(tmp_path: Path, merge: bool, name: str) -> None:
    source, path = make_folder(tmp_path / "model"), tmp_path / "tuned"
    export(source, path, rank=2, merge=not merge)
    with pytest.raises(DataError, match=f"such as .*{name}$"):
        export(source, path, rank=2, merge=merge)


def test_the_base_model_is_not_overwritten(tmp_path: Path) -> None:
    path = tmp_path / "tuned"
    export(make_folder(tmp_path / "model"), path)
    with pytest.raises(DataError, match="base model"):
        export(path, path)


def test_a_renamed_key_is_exported_under_both_names(tmp_path: Path) -> None:
    export(make_published(tmp_path / "model", "qwen3_moe", resaved=True), tmp_path / "tuned")
    config = read_json(tmp_path / "tuned" / "config.json")
    assert config["num_experts"] == config["num_local_experts"] == 3
