"""An untrusted config cannot select code, and a legitimate one keeps its meaning."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.network import build_whole
from murmura.swarm.inputs.huggingface.opening import describe
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.model_files.config import open_config
from testkit.swarm.huggingface.folders import make_folder, transformers
from testkit.swarm.huggingface.published import FAMILIES, make_published, update_json
from tests.swarm.inputs.huggingface.runs import TOKENS
from tests.swarm.inputs.model_files.configs import ALIASED, KERNEL


def test_the_kernel_loader_is_not_reached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    loader = Mock(side_effect=ValueError("the kernel loader was called"))
    monkeypatch.setattr("transformers.integrations.hub_kernels.get_kernel", loader)
    folder = make_folder(tmp_path / "model")
    update_json(folder / "config.json", ALIASED)
    describe(folder, rank=2)
    open_folder(folder).generate("Dear", length=2, seed=0)
    loader.assert_not_called()


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        ("llama", {"future_loader": "untrusted", "base_model_tp_plan": {"a": "untrusted"}}),
        ("llama", {"to_dict": 1}),
        ("llama", {"per_layer_config": {"0": ALIASED}}),
        ("mpt", {"attn_config": ALIASED}),
        ("mpt", {"attn_config": {"attn_impl": "untrusted"}, "init_device": "untrusted"}),
        ("fuyu", {"text_config": {"model_type": "llama"} | ALIASED}),
        ("fuyu", {"text_config": ALIASED}),
        ("xlstm", {"step_kernel": "untrusted"}),
    ],
)
def test_other_keys_are_dropped_at_any_depth(
    tmp_path: Path, kind: str, data: dict[str, Any]
) -> None:
    update_json(tmp_path / "config.json", data | {"model_type": kind})
    found = str(open_config(tmp_path).to_dict())
    assert "untrusted" not in found
    assert "attribute_map" not in found


def test_a_declared_field_cannot_name_a_repository(tmp_path: Path) -> None:
    vision = {"architecture": f"hf-hub:{KERNEL}"}
    update_json(tmp_path / "config.json", {"model_type": "gemma3n", "vision_config": vision})
    with pytest.raises(DataError, match=r"architecture.*repository"):
        open_config(tmp_path)


@pytest.mark.parametrize("family", FAMILIES)
def test_a_published_model_matches_from_pretrained(tmp_path: Path, family: str) -> None:
    folder = make_published(tmp_path / "model", family)
    reference = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    wanted = transformers.AutoConfig.from_pretrained(folder).to_dict()
    found = open_config(folder).to_dict()
    changed = {key for key in wanted if found.get(key) != wanted[key] and "drop" not in key}
    assert changed <= {"dtype", "_name_or_path"}
    logits = reference(TOKENS, use_cache=False).logits
    assert torch.equal(build_whole(folder, seed=0).eval()(TOKENS), logits)


def test_infinity_is_read_as_transformers_writes_it(tmp_path: Path) -> None:
    transformers.CONFIG_MAPPING["mamba2"]().save_pretrained(tmp_path)
    assert open_config(tmp_path).time_step_limit[1] == float("inf")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"hidden_act": "sulu"}, "unknown value 'sulu' in hidden_act"),
        ({"rope_parameters": {"rope_type": "own"}}, "unknown value 'own' in rope_parameters"),
        ({"rope_parameters": {"rope_type": "linear"}}, "not accepted.*factor"),
        ({"num_key_value_heads": 0}, r"config\.json is not accepted"),
    ],
)
def test_a_bad_value_is_reported(tmp_path: Path, change: dict[str, Any], message: str) -> None:
    folder = make_folder(tmp_path / "model")
    update_json(folder / "config.json", change)
    for opener in (describe, open_folder):
        with pytest.raises(DataError, match=message):
            opener(folder)


def test_a_default_without_an_annotation_can_be_set(tmp_path: Path) -> None:
    update_json(tmp_path / "config.json", {"model_type": "emu3", "text_config": {"mlp_bias": True}})
    assert open_config(tmp_path).text_config.mlp_bias


def test_dropout_that_a_config_leaves_at_its_default_is_disabled(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text('{"model_type": "gpt2"}')
    assert open_config(tmp_path).resid_pdrop == 0
