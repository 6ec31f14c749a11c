"""`murmura.TrainerCallback` on the in-memory network, with a tiny Llama made from a config."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import murmura
from murmura.node.commands.script.join import Swarm
from testkit.node.script.attaching import TOGETHER, run_of
from testkit.node.script.scripts import play

transformers = pytest.importorskip(
    "transformers", reason="the extra `transformers` is not installed"
)
pytestmark = pytest.mark.filterwarnings("ignore")  # transformers' own

STEPS = 24


class Counting(torch.utils.data.Dataset[Any]):
    """Rows of numbers that grow by the same step."""

    def __init__(self, offset: int) -> None:
        self._offset = offset
        self.seen: list[int] = []

    def __len__(self) -> int:
        return 40 * STEPS

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        self.seen.append(index)
        row = (torch.arange(8) * (1 + index % 3) + index + self._offset) % 32
        return {"input_ids": row, "labels": row}


def llama(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    config = transformers.LlamaConfig(
        vocab_size=32,
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=1,
        max_position_embeddings=16,
    )
    model: nn.Module = transformers.LlamaForCausalLM(config)
    return model


def trainer(
    model: nn.Module, callback: Any, folder: Path, *more: Any, offset: int = 0, **options: Any
) -> Any:
    arguments = transformers.TrainingArguments(
        output_dir=str(folder),
        per_device_train_batch_size=2,
        learning_rate=1e-2,
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
        logging_steps=5,
        **{"max_steps": STEPS, "save_strategy": "no"} | options,
    )
    return transformers.Trainer(
        model, arguments, train_dataset=Counting(offset), callbacks=[callback, *more]
    )


def test_two_trainers_save_the_same_model(tmp_path: Path) -> None:
    models = llama(1), llama(2)
    # Building a Trainer resets the global state of accelerate, which the two threads share.
    building, built = threading.Lock(), threading.Barrier(2)
    orders = []

    def body(place: int) -> Callable[[Swarm], Path]:
        def run(swarm: Swarm) -> Path:
            callback = murmura.TrainerCallback(swarm)
            with building:
                ours = trainer(models[place], callback, tmp_path / f"t{place}", offset=place)
            built.wait()
            ours.train()
            orders.append(ours.train_dataset.seen[:8])
            assert callback.attached.finished
            assert not callback.attached.is_here
            ours.save_model(str(tmp_path / f"saved{place}"))
            return tmp_path / f"saved{place}"

        return run

    saved = play(tmp_path, run_of(models[0], TOGETHER, STEPS), body(0), body(1))
    ends = [transformers.LlamaForCausalLM.from_pretrained(path).state_dict() for path in saved]
    assert all(torch.equal(tensor, ends[1][name]) for name, tensor in ends[0].items())
    assert orders[0] != orders[1]


def test_a_trainer_continues_the_schedule_of_the_run(tmp_path: Path) -> None:
    model = llama(1)

    def body(swarm: Swarm) -> None:
        callback = murmura.TrainerCallback(swarm, steps_done=STEPS - 5)
        ours = trainer(model, callback, tmp_path / "t", max_steps=2 * STEPS)
        ours.train()
        assert ours.state.global_step == 5
        assert ours.state.log_history[0]["learning_rate"] == pytest.approx(1e-2 / STEPS)

    play(tmp_path, run_of(model, murmura.DiLoCo(), STEPS), body)


@pytest.mark.parametrize("length", [{"max_steps": 2}, {"max_steps": -1, "num_train_epochs": 0.004}])
def test_a_joining_trainer_takes_the_length_of_the_run(tmp_path, caplog, length):
    model = llama(1)

    def body(swarm):
        callback = murmura.TrainerCallback(swarm)
        (ours := trainer(model, callback, tmp_path / "t", **length)).train()
        assert (ours.state.global_step, callback.attached.finished) == (6, True)

    play(tmp_path, run_of(model, murmura.DiLoCo(), 6), body)
    assert "final model" not in caplog.text


def test_a_trainer_that_stops_early_says_that_its_model_is_unfinished(tmp_path, caplog):
    model = llama(1)

    def body(swarm):
        ours = trainer(model, transformers.TrainerCallback(), tmp_path / "t", max_steps=2)
        ours.add_callback(murmura.TrainerCallback(swarm))
        ours.train()

    play(tmp_path, run_of(model, murmura.DiLoCo(), 6), body)
    assert "leaving at step 2 of 6" in caplog.text


@pytest.mark.process
def test_a_trainer_starts_and_resumes_a_shared_budget(tmp_path: Path) -> None:
    for checkpoint, steps in ((None, STEPS), (str(tmp_path / "checkpoint-10"), STEPS - 10)):
        callback = murmura.TrainerCallback(
            total_steps="auto", listen=("/ip4/127.0.0.1/tcp/0",), state_dir=None
        )
        trainer(llama(1), callback, tmp_path, save_strategy="steps", save_steps=10).train(
            checkpoint
        )
        assert callback.attached.finished
        assert callback.attached.status()["services"]["collective"]["steps_trained"] == steps


def test_a_peer_leaves_when_its_trainer_raises(tmp_path: Path) -> None:
    model = llama(1)

    class Fails(transformers.TrainerCallback):  # type: ignore[misc, name-defined]
        def on_step_end(self, *_: Any, **__: Any) -> None:
            raise KeyError("mine")

    def body(swarm: Swarm) -> None:
        callback = murmura.TrainerCallback(swarm)
        with pytest.raises(KeyError, match="mine"):
            trainer(model, callback, tmp_path / "t", Fails()).train()
        swarm._thread.join()  # nobody but the callback ends it

    play(tmp_path, run_of(model, murmura.DiLoCo(), STEPS), body)


@pytest.mark.process
def test_a_trainer_that_resumes_is_the_same_peer_and_goes_on_from_its_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What it is known by lies in murmura's folder, not in the one that people upload."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "s"))
    seen = []
    for resumed in (False, True):
        callback = murmura.TrainerCallback(listen=("/ip4/127.0.0.1/tcp/0",))
        ours = trainer(
            llama(1),
            callback,
            tmp_path / "out",
            max_steps=8 if resumed else 4,
            save_strategy="steps",
            save_steps=4,
        )
        ours.train(resume_from_checkpoint=resumed)
        status = callback.attached.status()
        seen.append((status["node"]["peer_id"], status["services"]["collective"]["steps_trained"]))
    assert seen == [(seen[0][0], 4), (seen[0][0], 4)]
    written = {path.name for path in (tmp_path / "out").rglob("*")}
    assert not written & {"identity.key", "runs", "lock"}


def test_a_trainer_that_finds_the_run_finished_keeps_its_final_model(tmp_path):
    model = llama(1)

    def body(swarm):
        class Ending(transformers.TrainerCallback):
            def on_train_begin(self, *_, optimizer, **__):
                while not callback.attached.finished:
                    optimizer.step()

        callback = murmura.TrainerCallback(swarm)
        trainer(model, callback, tmp_path / "t", Ending()).train()

    play(tmp_path, run_of(model, murmura.DiLoCo(), 2), body)
    torch.testing.assert_close(model.state_dict(), llama(1).state_dict(), rtol=0, atol=0)
