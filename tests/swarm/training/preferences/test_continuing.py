"""`--model` with the result of earlier tuning."""

import errno
import os
import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

pytest.importorskip("peft", reason="the extra `huggingface` is not installed")

from peft import AutoPeftModelForCausalLM
from safetensors.torch import load_file, save_file

from murmura.node.errors import ConfigError
from murmura.node.stored.history.model_card import write_credits
from murmura.node.stored.run_file.file_places import with_model_folder
from murmura.protocols.run import run_from_canonical_bytes_untrusted
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.files.hub_model import HubModel
from murmura.swarm.inputs.hub.errors import HubError
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.huggingface.untuned import Untuned
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.data.corpus.runs import new
from testkit.swarm.export.gguf.exports import write_mixture
from tests.swarm.training.rehearsal.runs import tuned

pytestmark = pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")

TOKENS = torch.arange(3, 20)[None]


def export(run, path):
    """Write a model as if the run had trained it, and return its logits."""
    module = tuned(open_task(run).build(0))
    trained = {name: p.detach() for name, p in module.named_parameters() if p.requires_grad}
    save_model(path, run, trained, describe(run, 5))
    write_credits(path, run, 5, ())
    return module(TOKENS)


def is_close(one, other):
    return torch.allclose(one, other, atol=1e-4)


@pytest.mark.parametrize("is_mixture", [False, True])
def test_a_second_run_starts_from_the_first_and_loads_in_peft(data, base, tmp_path, is_mixture):
    if is_mixture:
        base = write_mixture(tmp_path / "mixture", num_hidden_layers=1, num_experts=4)
    first = new(data, base, rank=2, teach="skill", name="first <b>", lr=0.003)
    start = export(first, tmp_path / "first")
    second = new(data, tmp_path / "first")
    shutil.rmtree(tmp_path / "first")
    assert str(tmp_path).encode() not in second.canonical_bytes()

    module = open_task(second).build(0)
    assert is_close(module(TOKENS), start)
    with Untuned(tuned(module)).model() as reference:
        assert is_close(reference(TOKENS), start)
    assert not is_close(module(TOKENS), start)
    model_kind(second.model).reinitialize(module, None)
    assert is_close(module(TOKENS), start)

    end = export(second, tmp_path / "second")
    loaded = AutoPeftModelForCausalLM.from_pretrained(tmp_path / "second", dtype=torch.float32)
    assert is_close(loaded(TOKENS).logits, end)
    card = (tmp_path / "second" / "README.md").read_text()
    assert f"1. `first <b>`, step 5 of run `{first.run_id}`" in card
    assert "peak learning rate: 0.003" in card
    assert "- Objective: DPO with beta 0.1" in card
    third = new(data, tmp_path / "second")
    assert [each.name for each in third.model.lineage] == ["first <b>", "pairs"]


@pytest.mark.parametrize(
    ("options", "message"),
    [({"rank": 8}, "keep their rank of 2"), ({"experts": True}, "cannot continue to tune")],
)
def test_options_that_the_adapters_exclude(data, adapters, options, message):
    with pytest.raises(ConfigError, match=message):
        new(data, adapters, **options)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda name, tensor: {name: tensor[:1]}, "do not fit"),
        (lambda name, tensor: {name: tensor / 0}, "not finite"),
        (lambda name, tensor: {"lm_head.weight": tensor.clone()}, "no place for"),
    ],
)
def test_unfit_adapters_are_refused_by_new(data, adapters, tmp_path, damage, message):
    file = shutil.copytree(adapters, tmp_path / "copy") / "adapter_model.safetensors"
    tensors = load_file(adapters / file.name)
    save_file(tensors | damage(*tensors.copy().popitem()), file)
    with pytest.raises(ConfigError, match=message):
        new(data, file.parent)


@pytest.mark.parametrize("can_link", [True, False])
def test_a_run_keeps_the_export_that_it_tunes(data, base, tmp_path, monkeypatch, can_link):
    first = new(data, base, rank=2, teach="skill")
    first = replace(first, model=replace(first.model, merged=True))
    export(first, whole := tmp_path / "whole")
    if not can_link:
        monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.EXDEV, "other disk")))
    second = with_model_folder(new(data, whole), str(whole), tmp_path)
    weights = Path(second.model.folder, "model.safetensors")
    assert weights.samefile(whole / weights.name) == can_link
    expected = export(second, tmp_path / "second")

    export(replace(first, model=replace(new(data, base, rank=4).model, merged=True)), whole)
    (whole / "tokenizer.json").write_text("{}")
    assert weights.read_bytes() != (whole / weights.name).read_bytes()
    loaded = AutoPeftModelForCausalLM.from_pretrained(tmp_path / "second", dtype=torch.float32)
    assert is_close(loaded(TOKENS).logits, expected)
    third = new(data, tmp_path / "second")
    assert third.model.folder == second.model.folder
    assert is_close(open_task(third).build(0)(TOKENS), expected)


def change_weights(folder):
    file = folder / "model.safetensors"
    save_file({name: 2 * tensor for name, tensor in load_file(file).items()}, file)


def test_adapters_are_not_used_with_a_replaced_base(data, base, tmp_path):
    run = new(data, own := shutil.copytree(base, tmp_path / "base"))
    export(run, adapters := tmp_path / "adapters")
    change_weights(own)
    with pytest.raises(DataError, match="not the one on which"):
        open_folder(adapters)
    with pytest.raises(ConfigError, match="not the one on which"):
        new(data, adapters)
    for name, merge in (("again", False), ("merged", True), ("model.gguf", None)):
        with pytest.raises(DataError, match="has changed since"):
            save_model(tmp_path / name, run, {}, describe(run, 5), merge=merge)
        assert not (tmp_path / name).exists()
    (adapters / "murmura.json").write_text('{"run": "of an earlier release"}')
    assert open_folder(adapters).folder == own


def test_adapters_and_their_base_move_together(data, base, tmp_path):
    run = new(data, shutil.copytree(base, tmp_path / "old" / "base"))
    expected = export(run, tmp_path / "old" / "adapters")
    moved = (tmp_path / "old").rename(tmp_path / "new")
    (moved / "base" / "generation_config.json").unlink()
    assert is_close(open_folder(moved / "adapters").module(TOKENS), expected)


def test_adapters_keep_their_revision_of_a_hub_model(data, base, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path))
    repository = tmp_path / "models--owner--name"
    old, newest = (shutil.copytree(base, repository / "snapshots" / (c * 40)) for c in "ab")
    export(new(data, old), adapters := tmp_path / "adapters")
    change_weights(newest)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(newest.name)
    assert open_folder(adapters).folder == old
    shutil.rmtree(old)
    with pytest.raises(DataError, match=f"hf download owner/name --revision {old.name}"):
        open_folder(adapters)
    monkeypatch.setattr(HubModel, "pinned", Mock(side_effect=HubError("the Hub is down")))
    with pytest.raises(ConfigError, match="the Hub is down"):
        new(data, adapters, stages=2)


def test_a_node_does_not_train_from_other_adapters(data, adapters):
    run = new(data, adapters)
    file = Path(run.model.adapters_file)
    file.write_bytes(file.read_bytes() + b" ")
    with pytest.raises(DataError, match="does not have the adapters"):
        open_task(run).build(0)


def test_the_model_setting_may_name_the_adapters_from_which_the_run_was_made(
    data, base, adapters, tmp_path
):
    run = new(data, adapters)
    assert with_model_folder(run, str(adapters), tmp_path).model.folder == str(base)
    received = run_from_canonical_bytes_untrusted(run.canonical_bytes(), run.run_id)
    assert with_model_folder(received, "mistyped", tmp_path).model.folder == "mistyped"
