"""A GPU that has tuned a model can answer with it."""

import gc

import pytest
import torch

from murmura.node.commands.results.exported import open_export
from murmura.node.errors import ConfigError
from murmura.swarm.inputs.huggingface import stored
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from murmura.swarm.runtime.hosting.device import device_of
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.data.corpus.runs import new
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.gradients import write_data
from testkit.swarm.huggingface.logits import logits_of
from tests.devices.card import NAME, SETTING

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    sizes = {"hidden_size": 512, "intermediate_size": 1024, "num_hidden_layers": 6}
    return write_family("smollm2", tmp_path_factory.mktemp("base"), initializer_range=0.02, **sizes)


@pytest.mark.parametrize(("bits", "capability"), [(4, (6, 1)), (16, (8, 0))])
def test_the_memory_of_training_is_enough(card, base, tmp_path, monkeypatch, bits, capability):
    card.require_simulation()
    card.capability = capability
    run = new(write_data(tmp_path / "data"), base, rank=2, base_bits=bits, edit={"batch": 1})
    card.capacity = card.used + 7 * run.model.parameters // 2  # too little for float32
    task = open_task(run)
    learner = Learner(run, task, task.batches(0, salt=b""), seed=0, device=NAME)
    learner.train_batch()
    save_model(tmp_path / "tuned", run, learner.hosted.parameters(), describe(run, 1))
    del learner
    gc.collect()
    expected = logits_of(open_export(tmp_path / "tuned", "cpu").model)

    on_card = []
    monkeypatch.setattr(stored, "check_interrupt", lambda: on_card.append(card.used))
    model = open_export(tmp_path / "tuned", SETTING).model
    assert on_card[-1] - on_card[0] > 0.9 * (card.used - on_card[0])  # before the last is read
    assert logits_of(model).dist(expected) < 0.05 * expected.norm()


def test_a_model_that_is_too_large_uses_the_cpu_unless_the_gpu_was_named(card, base, caplog):
    card.require_simulation()
    card.capacity = card.used + (4 << 20)
    with pytest.raises(ConfigError, match="fits with --device cpu"):
        open_export(base, SETTING)
    assert device_of(open_export(base, "auto").model.module) == torch.device("cpu")
    assert "using the CPU: the model needs" in caplog.text
