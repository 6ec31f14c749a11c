"""Adapters beside a model that stays as it is: they begin as nothing, are all that is trained, and others can read them."""

from __future__ import annotations

import dataclasses
import json
import shutil
from pathlib import Path

import pytest
import torch

from murmura.node.stored.history.model_card import write_credits
from murmura.protocols.run import HuggingFaceSpec, OptimizerSpec
from murmura.protocols.run.model import LoraSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import Message
from murmura.swarm.inputs.huggingface.adapters import ADAPTER_CONFIG
from murmura.swarm.inputs.huggingface.network import build_whole
from murmura.swarm.inputs.huggingface.opening import describe
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.results.export.huggingface.saving import save_folder
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.node.serving.server import opened
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.folders import make_folder, transformers, write_letters
from tests.swarm.inputs.huggingface.runs import TOKENS, run_with, spec_of

ABOUT = {"run": "letters", "run_id": "0" * 64, "step": 40}


def with_targets(spec: HuggingFaceSpec, *targets: str) -> HuggingFaceSpec:
    return dataclasses.replace(spec, lora=LoraSpec(rank=2, alpha=4.0, targets=targets))


def test_adapters_are_trained_and_read_by_others(tmp_path: Path) -> None:
    peft = pytest.importorskip("peft", reason="the extra `huggingface` is not installed")
    folder = make_folder(tmp_path / "model", tie_word_embeddings=True)
    run = run_with(folder, write_letters(tmp_path / "letters"), rank=8, steps=40)
    run = dataclasses.replace(run, optimizer=faster(run.optimizer))
    task = open_task(run)
    learner = Learner(run, task, task.batches(0, salt=b"x"), seed=0)
    with torch.no_grad():
        assert torch.equal(learner.hosted.module(TOKENS), build_whole(folder, seed=0)(TOKENS))
    before = learner.evaluate().loss
    for _ in range(40):
        learner.train_batch()
    assert learner.evaluate().loss < before - 0.3
    learned = learner.hosted.parameters()
    assert learned.keys() == {name for name, _ in learner.named_parameters()}
    assert all(".lora_" in name for name in learned)

    save_folder(tmp_path / "adapters", spec_of(run), learned, ABOUT)
    save_folder(tmp_path / "whole", spec_of(run), learned, ABOUT, merge=True)
    base = transformers.AutoModelForCausalLM.from_pretrained(folder)
    read = peft.PeftModel.from_pretrained(base, tmp_path / "adapters")
    whole = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "whole")
    with torch.no_grad():
        wanted = learner.hosted.module(TOKENS)
        torch.testing.assert_close(read(input_ids=TOKENS).logits, wanted)
        torch.testing.assert_close(whole(input_ids=TOKENS).logits, wanted)
    texts = [
        open_folder(tmp_path / name).generate("Dear friend,", length=60, temperature=0.0)
        for name in ("adapters", "whole")
    ]
    assert texts[0] == texts[1] != open_folder(folder).generate("Dear friend,", length=60, temperature=0.0)  # fmt: skip
    with pytest.raises(DataError, match="another form"):
        save_folder(tmp_path / "whole", spec_of(run), learned, ABOUT)


def test_a_base_model_from_peers_gets_the_name_of_an_identical_one_in_the_hub_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peft = pytest.importorskip("peft", reason="the extra `huggingface` is not installed")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    folder, path = make_folder(tmp_path / "model"), tmp_path / "adapters"
    folder = folder.rename(tmp_path / describe(folder)[0].sha256)
    run = run_with(folder, write_letters(tmp_path / "letters"), rank=2)
    module = build_stage(spec_of(run), 1, 0, 0)
    adapters = {name: p for name, p in module.named_parameters() if p.requires_grad}

    def cache(name: str) -> Path:
        repository, revision = tmp_path / "hub" / f"models--acme--{name}", "1" * 40
        (repository / "refs").mkdir(parents=True)
        (repository / "refs" / "main").write_text(revision)
        return shutil.copytree(folder, repository / "snapshots" / revision)

    def export() -> tuple[str, int]:
        save_folder(path, spec_of(run), adapters, ABOUT)
        base = json.loads((path / ADAPTER_CONFIG).read_text())["base_model_name_or_path"]
        return base, len(write_credits(path, run, 1, ()))

    other = cache("other") / "model.safetensors"
    other.write_bytes(other.read_bytes()[:-4] + bytes(4))
    assert export() == (str(folder), 1)
    cache("same")
    assert export() == ("acme/same", 0)
    shutil.rmtree(folder)
    with torch.no_grad():
        loaded = peft.AutoPeftModelForCausalLM.from_pretrained(path)
        torch.testing.assert_close(loaded(input_ids=TOKENS).logits, module(TOKENS))
    open_folder(path)


def faster(optimizer: OptimizerSpec) -> OptimizerSpec:
    return dataclasses.replace(optimizer, lr=0.03, warmup_steps=0)


def test_matrices_that_lie_the_other_way_round_have_adapters_as_well(tmp_path: Path) -> None:
    spec, _ = describe(make_folder(tmp_path / "model", kind="gpt2"), rank=2)
    assert spec.lora is not None
    assert spec.lora.targets == ("c_attn", "c_fc", "c_proj")
    module = build_stage(spec, 1, 0, 0)
    adapters = {name: p for name, p in module.named_parameters() if p.requires_grad}
    with torch.no_grad():
        for parameter in adapters.values():
            parameter.fill_(0.1)
        save_folder(tmp_path / "whole", spec, adapters, ABOUT, merge=True)
        merged = build_whole(tmp_path / "whole", seed=0).eval()
        torch.testing.assert_close(merged(TOKENS), module.eval()(TOKENS))


def test_stages_have_the_adapters_of_the_whole(tmp_path: Path) -> None:
    spec, _ = describe(make_folder(tmp_path / "model"), tied=False, rank=4)
    whole = build_stage(spec, 1, 0, 5)
    stages = [build_stage(spec, 3, stage, 6) for stage in range(3)]
    found = {n: p for stage in stages for n, p in stage.named_parameters() if p.requires_grad}
    wanted = {n: p for n, p in whole.named_parameters() if p.requires_grad}
    assert sorted(found) == sorted(wanted)
    assert all(torch.equal(found[name], parameter) for name, parameter in wanted.items())


def test_only_matrices_of_a_model_with_weights_have_adapters(tmp_path: Path) -> None:
    spec, _ = describe(make_folder(tmp_path / "model"))
    for targets, says in ((("nowhere",), "nowhere"), (("norm",), "not supported")):
        with pytest.raises(DataError, match=says):
            build_stage(with_targets(spec, *targets), 1, 0, 0)
    empty, _ = describe(make_folder(tmp_path / "empty", weights=False))
    with pytest.raises(DataError, match="no weights"):
        build_stage(with_targets(empty, "q_proj"), 1, 0, 0)


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"base_model_name_or_path": "somebody/model"}, "not on this machine"),
        ({"use_dora": True}, "another kind"),
        ({"init_lora_weights": "pissa"}, "another kind.*init_lora_weights"),
        ({"init_lora_weights": "olora"}, "another kind"),
        ({"alora_invocation_tokens": [5]}, "another kind"),
        ({"layers_to_transform": 0}, "another kind"),
        ({"invented_next_year": True}, "another kind"),
        ({"rank_pattern": {"q_proj": 2}}, "another kind.*rank_pattern"),
        ({"rank_pattern": [2]}, "another kind.*rank_pattern"),
        ({"alpha_pattern": {"q_proj": 2}}, "another kind.*alpha_pattern"),
        ({"r": "many"}, "cannot be read"),
    ],
)
def test_adapters_that_cannot_be_used_are_refused(
    tmp_path: Path, change: dict[str, object], says: str
) -> None:
    spec, _ = describe(make_folder(tmp_path / "model"), rank=4)
    module = build_stage(spec, 1, 0, 0)
    adapters = {name: p for name, p in module.named_parameters() if p.requires_grad}
    path = tmp_path / "adapters"
    save_folder(path, spec, adapters, ABOUT)
    config = json.loads((path / ADAPTER_CONFIG).read_text())
    (path / ADAPTER_CONFIG).write_text(json.dumps(config | change))
    with pytest.raises(DataError, match=says):
        open_folder(path)


@pytest.mark.parametrize("file", ["chat_template.jinja", "tokenizer_config.json"])
def test_foreign_adapters_compute_as_in_peft_and_use_their_own_template(tmp_path, file):
    import peft

    base, path = write_family("smollm2", tmp_path / "base"), tmp_path / "adapters"
    (base / "chat_template.jinja").write_text("base")
    config = peft.LoraConfig(target_modules="all-linear", init_lora_weights=False, lora_dropout=0.1)
    tuned = peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(base), config)
    tuned.eval().save_pretrained(path)
    (path / file).write_text("own" if file.endswith("jinja") else '{"chat_template": "own"}')
    model = opened(path)
    assert model.render([Message("user", "Hello")]) == "own"
    expected = tuned(torch.tensor([[5, 6, 7]])).logits[0, -1]
    torch.testing.assert_close(model.open_session().feed([5, 6, 7]), expected, atol=1e-4, rtol=0)
