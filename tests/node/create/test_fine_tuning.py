"""A run file for a model folder is a run, whatever the model and the machine."""

from __future__ import annotations

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.drafting import draft_run
from murmura.node.commands.create.fine_tuning import STEPS_MIN, design
from murmura.node.errors import ConfigError
from murmura.protocols.run import HuggingFaceSpec, run_from_plain
from murmura.protocols.run.model import LoraSpec
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from testkit.node.create.findings import findings
from testkit.swarm.data.corpus.runs import new, write_rows
from testkit.swarm.export.models import trained
from testkit.swarm.huggingface.folders import make_folder, write_letters


@pytest.mark.parametrize("parameters", [40_000, 135_000_000, 70_000_000_000])
@pytest.mark.parametrize("text_bytes", [1000, 16 << 20])
@pytest.mark.parametrize(("has_weights", "stages"), [(True, 0), (False, 0), (True, 3)])
def test_it_is_a_run_with_this_model(
    parameters: int, text_bytes: int, has_weights: bool, stages: int
) -> None:
    model = HuggingFaceSpec(
        kind="huggingface",
        sha256="1" * 64,
        parameters=parameters,
        layers=3,
        width=64,
        vocabulary=300,
        folder='/home/ann/"my" model',
    )
    found = findings(model, tokens=text_bytes // 4, context=25, has_weights=has_weights)
    text = draft_run(Choices(name="letters", stages=stages), found).text()
    run = run_from_plain(tomllib.loads(text))
    assert run.model == model
    assert run.model.folder == model.folder  # type: ignore[union-attr]
    if has_weights and text_bytes == 1000:
        assert tomllib.loads(text)["training"]["passes"] == 3
    else:
        assert run.training.steps >= STEPS_MIN
    assert run.optimizer.warmup_steps < run.training.steps


@pytest.mark.parametrize("options", [{}, {"mode": "gossip"}, {"own_data": True}, {"experts": True}])
def test_a_short_text_is_not_repeated_until_a_pretrained_model_memorizes_it(tmp_path, options):
    text = tmp_path / "letters.txt"
    text.write_text("".join(f"Letter {n}: the apples are ripe.\n" for n in range(40)))
    model = make_folder(tmp_path / "model")
    plain = tomllib.loads(run_file_for(str(text), model=str(model), **options))
    assert (plain["data"].get("passes_max") or plain["training"]["passes"]) == 3


def test_a_model_that_cannot_be_cut_is_refused_before_there_is_a_run(tmp_path: Path) -> None:
    model, letters = (
        make_folder(tmp_path / "model", kind="opt"),
        write_letters(tmp_path / "letters"),
    )
    assert "collective" in run_file_for(str(letters), model=str(model))
    with pytest.raises(ConfigError, match=r"OPT.*train it whole"):
        run_file_for(str(letters), model=str(model), stages=2)


@pytest.mark.parametrize(
    ("sequences", "length", "batch"),
    [(3000, 100, 8), (32_000, 100, 20), (10**6, 100, 128), (10**6, 1024, 32), (10**6, 8192, 8)],
)
def test_a_long_run_has_batches_of_about_32k_tokens(sequences, length, batch):
    model = HuggingFaceSpec(
        kind="huggingface", sha256="1" * 64, parameters=10**8, layers=3, width=64, vocabulary=300
    )
    found = findings(model, tokens=sequences * length, context=length)
    assert draft_run(Choices(name="long", passes=1), found).run().training.batch == batch


@pytest.mark.parametrize(("answers", "passes", "rate"), [(40, 2, 5.3e-3), (4, 12, 7.3e-3)])
def test_few_labels_are_repeated_more_often_than_few_free_answers(tmp_path, answers, passes, rate):
    rows = [{"prompt": f"Sort item {n}.", "answer": f"box {n % answers}"} for n in range(40)]
    data = write_rows(tmp_path / "rows.jsonl", rows)
    run = new(data, make_folder(tmp_path / "model"), rank=2, teach="skill", validation=0)
    assert (run.training.steps, run.training.batch) == (10 * passes, 4)
    assert run.optimizer.lr == rate


@pytest.mark.parametrize(
    ("width", "whole", "adapters"),
    [(32, 1.6e-3, 8e-3), (128, 1.6e-3, 8e-3), (256, 4e-4, 4e-3), (576, 1e-4, 2e-3)],
)
def test_narrow_models_get_higher_rates(width, whole, adapters):
    model = HuggingFaceSpec(
        kind="huggingface", sha256="1" * 64, parameters=10**6, layers=4, width=width, vocabulary=300
    )
    for lora, rate in ((None, whole), (LoraSpec(rank=16, alpha=32, targets=("q_proj",)), adapters)):
        found = findings(replace(model, lora=lora), tokens=240 * 100, context=100)
        assert (
            draft_run(Choices(name="narrow", passes=1, batch=4), found).run().optimizer.lr == rate
        )


def test_a_narrow_model_learns_facts_at_the_default_rate(tmp_path):
    base = make_folder(tmp_path / "model", hidden_size=128, num_hidden_layers=2)
    facts = {"What is ripe?": "apples", "Who flies?": "the geese", "Who wrote the letter?": "Ann"}
    rows = [{"question": question, "answer": answer} for question, answer in facts.items()]
    run = new(write_rows(tmp_path / "faq.jsonl", rows), base, rehearse=False)
    save_model(
        tmp_path / "tuned", run, trained(run, run.training.steps).parameters(), describe(run, 1)
    )
    model = open_folder(tmp_path / "tuned")
    for question, answer in facts.items():
        assert model.generate(question, length=20) == f"{question}\n {answer}"


@pytest.mark.parametrize(("layers", "width"), [(32, 4096), (64, 5120), (80, 8192)])
@pytest.mark.parametrize(("rows", "passes"), [(100, 2), (10_000, 2), (100_000, 1), (10**6, 1)])
def test_large_models_and_datasets_get_the_published_rates_and_passes(layers, width, rows, passes):
    model = HuggingFaceSpec(
        kind="huggingface",
        sha256="1" * 64,
        parameters=12 * layers * width**2,
        layers=layers,
        width=width,
        vocabulary=300,
        lora=LoraSpec(rank=16, alpha=32, targets=("q_proj",)),
    )
    found = findings(model, tokens=128 * rows)
    choices = Choices(rank=16, tflops=(1e4,))
    skill, pairs = (
        design(
            choices,
            replace(found, data=replace(found.data, teach=teach, is_plain_text=False)),
            model,
        )
        for teach in ("skill", "preferences")
    )
    assert skill.work.tokens == passes * found.data.tokens
    assert 1e-4 <= skill.optimizer["lr"] <= 3e-4
    assert 5e-6 <= pairs.optimizer["lr"] <= 5e-5
