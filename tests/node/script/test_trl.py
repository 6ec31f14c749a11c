"""What TRL's trainers need beyond `Trainer`. `tests/journeys/test_gpu.py` runs the examples."""

import runpy
import threading
from types import SimpleNamespace

import pytest
import torch

import murmura
from murmura.node.commands.script.attachable import trained_by
from murmura.node.commands.script.optimizer import attached_run
from murmura.node.errors import ConfigError
from testkit.node.processes import REPOSITORY
from testkit.node.script.attaching import TOGETHER, make_model, run_of, train
from testkit.node.script.scripts import play

peft = pytest.importorskip("peft", reason="the extra `huggingface` is not installed")
pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries' own


def with_reference(seed, *, tuned=False):
    """Return a model as DPOTrainer leaves it: with a frozen copy of its random adapter."""
    torch.manual_seed(seed)
    config = peft.LoraConfig(r=2, target_modules=["0"], init_lora_weights=not tuned)
    model = peft.get_peft_model(make_model(1), config)
    model.add_adapter("ref", config)
    model.set_adapter("default")
    return trained_by(torch.optim.SGD(model.parameters()), model, statistics=False)


def test_a_reference_adapter_counts_only_if_it_changes_the_model():
    with_reference(1).learner_in(attached_run("a", with_reference(2).spec))
    with pytest.raises(ConfigError, match="frozen weights differ"):
        with_reference(1, tuned=True).learner_in(
            attached_run("a", with_reference(2, tuned=True).spec)
        )


def test_a_run_whose_hash_covers_the_reference_adapter_can_still_be_joined():
    trained = with_reference(1)
    assert trained.former_spec != trained.spec
    trained.learner_in(attached_run("a", trained.former_spec))


def test_a_reward_is_shown_in_place_of_the_loss(tmp_path):
    def body(swarm):
        model, callback = make_model(1), murmura.TrainerCallback()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with murmura.attach(optimizer, swarm, model=model) as callback.attached:
            callback.on_log(None, SimpleNamespace(), None, logs={"loss": 0.0, "reward": 0.25})
            train(model, optimizer, steps=2)
            return callback.attached.status()["services"]["collective"]

    (status,) = play(tmp_path, run_of(make_model(1), murmura.DiLoCo()), body)
    assert (status["reward"], status["loss"]) == (0.25, None)


@pytest.mark.slow
def test_dpo_trainers_with_unseeded_adapters_train_together(tmp_path):
    trl, datasets = pytest.importorskip("trl"), pytest.importorskip("datasets")
    from transformers import AutoModelForCausalLM, AutoTokenizer

    from testkit.swarm.huggingface.folders import make_folder

    base, built = make_folder(tmp_path / "model"), threading.Barrier(2)
    rows = [{"prompt": "Dear", "chosen": " friend", "rejected": " geese"}] * 16
    arguments = trl.DPOConfig(
        tmp_path / "out",
        max_steps=8,
        per_device_train_batch_size=2,
        learning_rate=1e-2,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        save_strategy="no",
        report_to=[],
    )

    def build(seed):
        whole = AutoModelForCausalLM.from_pretrained(base)
        torch.manual_seed(seed)
        return trl.DPOTrainer(
            peft.get_peft_model(whole, peft.LoraConfig(target_modules="all-linear")),
            args=arguments,
            train_dataset=datasets.Dataset.from_list(rows),
            processing_class=AutoTokenizer.from_pretrained(base),
        )

    def script(trainer):
        def body(swarm):
            trainer.add_callback(callback := murmura.TrainerCallback(swarm))
            built.wait()
            trainer.train()
            assert callback.attached.status()["services"]["collective"]["warnings"] == []
            return peft.get_peft_model_state_dict(trainer.model)

        return body

    trainers = build(1), build(2)
    model = trainers[0].model
    assert "ref" in model.peft_config
    spec = trained_by(torch.optim.SGD(model.parameters()), model, statistics=False).spec
    ends = play(tmp_path, attached_run("dpo", spec, TOGETHER, steps=8), *map(script, trainers))
    torch.testing.assert_close(*ends, rtol=0, atol=0)


@pytest.mark.slow
def test_the_reward_of_the_grpo_example_is_for_the_right_answer():
    pytest.importorskip("trl")
    is_right = runpy.run_path(str(REPOSITORY / "examples/grpo.py"))["is_right"]
    for answer, right, wrong in (
        ("42", ["42", "The answer is 42.", "40+2 = 42.0"], ["43", "142", "-42", "42 or 7", ""]),
        ("1200", ["1,200 pens"], ["200"]),
        ("New York", ["It is new york!"], ["York", "New York or Rome"]),
    ):
        assert [text for text in (*right, *wrong) if is_right(text, answer)] == right
