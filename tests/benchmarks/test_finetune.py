"""The fine-tuning benchmark compares equal work, here with a tiny model."""

import json
import math
import subprocess
import sys

import pytest
from click.testing import CliRunner

from benchmarks.finetune import __main__ as benchmark
from benchmarks.finetune.__main__ import TEST_ROWS, TRAIN_ROWS, main
from benchmarks.finetune.data import copy_rows
from benchmarks.real_models.nodes import write_run
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.inputs.data.corpus.order import sample_at
from murmura.swarm.runtime.system.calls import usable_cores
from testkit.node.processes import REPOSITORY
from testkit.swarm.huggingface.families import write_family


@pytest.fixture
def data(tmp_path):
    rows = [
        json.dumps({"question": f"What is {n} + 1?", "answer": f"The answer is {n + 1}."}) + "\n"
        for n in range(200)
    ]
    folder = tmp_path / "sums"
    folder.mkdir()
    (folder / "train.jsonl").write_text("".join(rows[:150]))
    (folder / "test.jsonl").write_text("".join(rows[150:]))
    return folder


@pytest.fixture
def model(tmp_path):
    pytest.importorskip("trl", reason="the extra `benchmarks` is not installed")
    return write_family("smollm2", tmp_path / "model", pad_token_id=None)  # no untrained row


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.skipif(usable_cores() < 2, reason="needs two cores")
def test_a_daemon_and_trl_train_the_same_model_and_the_output_is_one_json_object(data, model):
    model = write_family("mistral", model.with_name("other"))  # no newline follows its answers
    command = [sys.executable, "-m", "benchmarks.finetune", "--json"]
    done = subprocess.run(
        [*command, "--data", data, "--model", model], cwd=REPOSITORY, stdout=subprocess.PIPE
    )
    result = json.loads(done.stdout)
    assert done.returncode == (0 if result["ok"] else 1)
    assert (result["train_examples"], result["test_examples"]) == (TRAIN_ROWS, TEST_ROWS)
    for side in ("murmura", "trl"):
        assert result[side]["test_loss"] < result["untuned_test_loss"] - 0.1
        assert result[side]["training_seconds"] > 0
    assert result["murmura"]["test_loss"] == pytest.approx(result["trl"]["test_loss"], abs=2e-4)
    speeds = result["trl"]["sweep_examples_per_second"]
    assert speeds[str(result["trl"]["microbatch"])] == max(speeds.values())


@pytest.mark.slow
def test_trl_follows_the_schedule_and_learns_the_scored_tokens_and_a_newline(data, model, tmp_path):
    from benchmarks.finetune.scoring import prompt_and_answer
    from benchmarks.finetune.theirs import build_trainer

    values = {"batch": 2, "steps": 4, "warmup_steps": 2, "lr": 0.4, "lr_min": 0.2}
    run = read_run_file(write_run(tmp_path / "run.toml", str(data), model, values, rank=4))
    examples = copy_rows(data / "train.jsonl", tmp_path / "copy", 8)
    trainer = build_trainer(run, examples, 1, tmp_path / "trl")
    trainer.train()
    rates = [entry["learning_rate"] for entry in trainer.state.log_history[:-1]]
    assert rates == pytest.approx(
        [0.2, 0.4, 0.4, 0.2 + 0.2 * min(1, 0.5 / run.optimizer.decay_share)]
    )
    assert trainer.state.epoch == 1
    assert not trainer.args.activation_checkpointing
    assert trainer.accelerator.mixed_precision == "no"

    tokenizer = trainer.processing_class
    labels = trainer.data_collator([trainer.train_dataset[0]])["labels"]
    first = sample_at(0, len(examples), "0")
    scored = tokenizer.decode(prompt_and_answer(tokenizer, examples[first])[1])
    assert scored == f"The answer is {first + 1}.<|im_end|>"
    assert tokenizer.decode(labels[labels >= 0]) == scored + "\n"


@pytest.mark.parametrize("text", [None, "", "{", '{"text": "a"}'])
def test_missing_or_unusable_data_is_explained(tmp_path, text):
    if text is not None:
        (tmp_path / "train.jsonl").write_text(text)
    result = CliRunner().invoke(main, ["--data", str(tmp_path)])
    assert result.exit_code == 2
    assert "Pass --data DIR" in result.output


@pytest.mark.parametrize(
    ("options", "gain", "speed", "missed", "code"),
    [
        ("--model other", 0.97, 1.35, 0, 0),
        ("--model other", 0.96, 1.4, 1, 1),
        ("--model other", math.nan, 1.0, 2, 1),
        ("--model other", 1.0, 1.22, 1, 1),
        ("", 1.0, 1.22, 1, 0),
        ("", 1.0, 0.9, 1, 1),
        ("", 0.975, 1.4, 0, 1),
    ],
)
def test_both_goals_are_checked_and_records_apply_to_the_default_model(
    monkeypatch, options, gain, speed, missed, code
):
    found = {"gain_ratio_to_trl": gain, "speed_ratio_to_trl": speed}
    monkeypatch.setattr(benchmark, "compare", lambda *_: found)
    for name in ("copy_rows", "version"):
        monkeypatch.setattr(benchmark, name, lambda *_: None)
    done = CliRunner().invoke(main, f"--data unused {options}")
    assert (len(json.loads(done.stdout)["missed_goals"]), done.exit_code) == (missed, code)
