"""Models of `transformers` as a run trains them: the same numbers, and nothing of a folder that could be code."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest
import torch

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.network import build_whole
from murmura.swarm.inputs.huggingface.opening import describe
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.results.export.huggingface.saving import save_folder
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import TextTask, open_task
from testkit.swarm.huggingface.folders import make_folder, transformers, write_letters
from tests.swarm.inputs.data.legacy.documents import documents
from tests.swarm.inputs.huggingface.runs import TOKENS, run_with, spec_of


@pytest.mark.parametrize("tied", [True, False])
def test_it_computes_what_from_pretrained_does(tmp_path: Path, tied: bool) -> None:
    folder = make_folder(tmp_path / "model", tie_word_embeddings=tied)
    reference = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    with torch.no_grad():
        wanted = reference(input_ids=TOKENS).logits
        assert torch.equal(build_whole(folder, seed=1)(TOKENS), wanted)


def test_without_weights_they_depend_on_the_seed_alone(tmp_path: Path) -> None:
    folder = make_folder(tmp_path / "model", weights=False)
    torch.manual_seed(1)
    one = build_whole(folder, seed=1)
    torch.manual_seed(2)
    same, other = build_whole(folder, seed=1), build_whole(folder, seed=2)
    for a, b, c in zip(one.parameters(), same.parameters(), other.parameters(), strict=True):
        assert torch.equal(a, b)
        assert torch.equal(a, c) == bool((a == 1).all())


def test_nothing_in_a_config_names_code_to_run(tmp_path: Path) -> None:
    folder = make_folder(tmp_path / "model", attention_dropout=0.1)
    path = folder / "config.json"
    config = json.loads(path.read_text())
    named = {"auto_map": {"AutoModelForCausalLM": "own.Model"}, "attn_implementation": "a/kernel"}
    hidden = {"_attn_implementation_internal": "a/kernel", "_experts_implementation": "a/kernel"}
    path.write_text(json.dumps(config | named | hidden))
    found = open_config(folder)
    assert found._attn_implementation is None
    assert found._experts_implementation is None
    assert not hasattr(found, "auto_map")
    assert found.attention_dropout == 0.0
    build_whole(folder, seed=0)


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"model_type": "own"}, "does not know"),
        ({"model_type": "bert"}, "lack"),
        ({"quantization_config": {}}, "quantized"),
        ({"hidden_size": 48}, "do not fit"),
        ({"num_hidden_layers": 4}, "lack"),
    ],
)
def test_a_model_that_cannot_be_trained_is_refused_by_name(
    tmp_path: Path, change: dict[str, Any], says: str
) -> None:
    folder = make_folder(tmp_path / "model")
    path = folder / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | change))
    with pytest.raises(DataError, match=says):
        build_whole(folder, seed=0)


def test_a_run_that_says_something_else_than_the_config_is_refused(tmp_path: Path) -> None:
    folder, letters = make_folder(tmp_path / "model"), write_letters(tmp_path / "letters")
    spec, has_weights = describe(folder)
    assert has_weights
    for change in ({"layers": 4}, {"parameters": 5}):
        with pytest.raises(DataError, match="the run says"):
            model_kind(dataclasses.replace(spec, **change)).check(documents(letters))
    with pytest.raises(DataError, match="--model"):
        model_kind(dataclasses.replace(spec, folder="")).check(documents(letters))


def test_a_batch_in_parts_has_the_gradient_of_the_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = run_with(make_folder(tmp_path / "model"), write_letters(tmp_path / "letters"))
    task = open_task(run)
    trained = []
    for at_once in (None, 3):
        monkeypatch.setattr(TextTask, "at_once", at_once)
        learner = Learner(run, task, task.batches(0, salt=b"x"), seed=0)
        losses = [learner.train_batch().loss for _ in range(3)]
        trained.append(
            (torch.tensor(losses), learner.flat.clone(), task.evaluate(learner.hosted.module).loss)
        )
    for one, other in zip(*trained, strict=True):
        torch.testing.assert_close(one, other, rtol=1e-4, atol=1e-5)


def test_it_learns_and_is_saved_as_a_folder_that_from_pretrained_reads(tmp_path: Path) -> None:
    model = make_folder(tmp_path / "model", attention_dropout=0.1)
    run = run_with(model, write_letters(tmp_path / "letters"), steps=60)
    task = open_task(run)
    learner = Learner(run, task, task.batches(0, salt=b"x"), seed=0)
    before = learner.evaluate().loss
    for _ in range(60):
        learner.train_batch()
    after = learner.evaluate().loss
    assert after < before - 2

    about = {"run": "letters", "run_id": "0" * 64, "step": 60, "model": {}}
    save_folder(tmp_path / "tuned", spec_of(run), learner.hosted.parameters(), about)
    tuned = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "tuned")
    assert tuned.config.attention_dropout == 0.1
    with torch.no_grad():
        assert torch.equal(tuned(input_ids=TOKENS).logits, learner.hosted.module(TOKENS))
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "tuned")
    assert tokenizer.eos_token == "</s>"

    writer = open_folder(tmp_path / "tuned")
    assert (writer.run, writer.step, writer.context) == ("letters", 60, 64)
    text = writer.generate("Dear friend,", length=300, temperature=0.0)
    assert text.startswith("Dear friend, the apples are ripe")
    assert len(text) >= 300
    assert writer.generate("", length=9, seed=3) == writer.generate("", length=9, seed=3)


def test_only_all_parameters_are_saved_and_no_file_is_replaced(tmp_path: Path) -> None:
    model, _ = describe(make_folder(tmp_path / "model"))
    parameters = dict(build_whole(Path(model.folder), seed=0).named_parameters())
    (tmp_path / "file").write_text("mine")
    with pytest.raises(DataError, match="is a file"):
        save_folder(tmp_path / "file", model, parameters, {})
    with pytest.raises(DataError, match="contains other files"):
        save_folder(Path(model.folder), model, parameters, {})
    parameters.popitem()
    with pytest.raises(DataError, match="not the parameters"):
        save_folder(tmp_path / "tuned", model, parameters, {})
