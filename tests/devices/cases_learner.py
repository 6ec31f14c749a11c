"""Hugging Face models on the simulated accelerator, and the memory that resuming takes."""

from __future__ import annotations

import gc
from dataclasses import replace

import pytest
import torch

from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.runtime.hosting.speedups import Speedups
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.node.pretrained_runs import write_run
from testkit.swarm.huggingface.folders import make_folder
from tests.devices.card import NAME


@pytest.fixture(
    scope="module",
    params=[0, 16, *(pytest.param(bits, marks=pytest.mark.slow) for bits in (8, 4))],
    ids=["full", "lora", "lora-int8", "qlora"],
)
def learner_on(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    make_folder(folder / "model", hidden_size=64, tie_word_embeddings=True)
    run = read_run_file(write_run(folder, "collective", rank=4 if request.param else 0))
    if request.param:
        run = replace(run, model=replace(run.model, base_bits=request.param))
    task = open_task(run, kept_in=folder)
    return lambda device, **options: Learner(
        run, task, task.batches(0, salt=b""), seed=1, device=device, **options
    )


def test_training_and_evaluation_match_the_cpu(card, learner_on):
    def losses(learner):
        return learner.train_batch().loss, learner.train_batch().loss, learner.evaluate().loss

    assert losses(learner_on(NAME)) == pytest.approx(losses(learner_on("cpu")), rel=1e-4)
    card.assert_products()


def test_tied_embeddings_stay_tied(card, learner_on):
    network = learner_on(NAME).hosted.module.network
    assert network.get_input_embeddings().weight is network.get_output_embeddings().weight


@pytest.mark.parametrize("recomputes", [pytest.param(False, marks=pytest.mark.slow), True])
@pytest.mark.parametrize(
    ("capability", "dtype", "error"),
    [((7, 5), torch.float16, 0.01), ((8, 0), torch.bfloat16, 0.05)],
)
def test_gradients_under_autocast_match_the_cpu(
    card, learner_on, capability, dtype, error, recomputes
):
    card.capability = capability
    learner = learner_on(NAME, speedups=Speedups(fused=True, float16=True))
    module, seen = learner.hosted.module, []
    module.network.get_output_embeddings().register_forward_hook(lambda *a: seen.append(a[2].dtype))
    if recomputes:
        module.activation_budget = 0
    _, expected = learner_on("cpu")._differentiate(learner.batches(0))
    _, actual = learner._differentiate(learner.batches(0))
    assert actual.cpu().dist(expected) < error * expected.norm()
    assert (seen[-1], learner.warnings, module.can_chunk) == (dtype, (), True)


@pytest.mark.slow
def test_text_is_generated(card, learner_on):
    assert learner_on(NAME).evaluate(writes=True).sample.text


def test_training_recovers_when_another_program_takes_memory(card, learner_on):
    learner, reference = learner_on(NAME), learner_on("cpu")
    learner.train_batch()
    reference.train_batch()
    card.capacity = card.used + (card.peak - card.used) * 2 // 3
    assert learner.train_batch().loss == pytest.approx(reference.train_batch().loss, rel=1e-4)
    assert card.refused


def test_snapshot_rollback_and_resume_need_no_second_copy(card, learner_on):
    learner = learner_on(NAME)
    initial = learner.flat.detach().cpu()
    learner.train_batch()
    gc.collect()
    card.capacity = card.used + initial.nbytes // 2
    trained, saved = learner.snapshot()
    for vector, expected in ((initial + 1, initial + 1), (None, initial)):
        learner.replace_parameters(vector)
        assert torch.equal(learner.flat.cpu(), expected)
    learner.load(saved, trained=trained)
    torch.testing.assert_close(learner.snapshot()[1], saved, rtol=0, atol=0)
