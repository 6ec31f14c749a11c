"""What a training step asks of a GPU: few waits, and few calls of attention and of the optimizer."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
import transformers

from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.run import AdamWSpec
from murmura.swarm.inputs.huggingface.causal_lm import CausalLm
from murmura.swarm.inputs.huggingface.loss import example_losses
from murmura.swarm.inputs.models import footprint
from murmura.swarm.runtime.hosting import flat
from murmura.swarm.runtime.hosting.adamw import FlatAdamW
from murmura.swarm.runtime.hosting.adamw8 import FlatAdamW8
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.node.pretrained_runs import write_run
from testkit.swarm.huggingface.folders import make_folder
from testkit.swarm.learner.runs import RUN
from tests.devices.card import CARD, NAME
from tests.devices.learners import learner_of

LAYERS = 2
SHARED_PROMPT = [([3, 4, 5, 6, 7, 8, 9], 5), ([3, 4, 5, 11, 12], 4), ([3, 4, 5, 6, 14, 2], 5)]
UNEVEN_ROWS = [([3, 4, 5], 2), ([3, 6, 7, 8, 9, 10, 11, 12], 3), ([3, 13, 14, 15], 2)]
FULL_ROWS = [([3, 4, 5, 6], 1), ([7, 8, 9, 10], 1)]


@pytest.mark.parametrize("rank", [0, 4], ids=["full", "lora"])
def test_a_step_waits_three_times_however_many_microbatches_it_has(card, tmp_path, rank):
    make_folder(tmp_path / "model", hidden_size=64)
    run = read_run_file(write_run(tmp_path, "collective", rank=rank))
    run = replace(run, training=replace(run.training, batch=6))
    task = open_task(run, kept_in=tmp_path)
    learner = Learner(run, task, task.batches(0, salt=b""), seed=1, device=NAME)
    learner.passes.microbatches._samples_max = 2
    card.reset()
    assert learner.train_batch().finite
    assert card.calls["nll_loss_forward"] == 3
    assert card.waits == 3  # the loss, the gradient's norm, and the largest parameter
    assert 1 <= card.calls["_fused_adamw_"] <= 2


@pytest.mark.parametrize(
    ("examples", "groups"),
    [(SHARED_PROMPT, 1), (FULL_ROWS, 1), (UNEVEN_ROWS, 2)],
    ids=["padded", "dense", "large"],
)
@pytest.mark.parametrize("kind", ["llama", "qwen3", "gemma3_text"])
def test_packed_examples_take_one_attention_call_per_layer(
    card, monkeypatch, kind, examples, groups
):
    if groups > 1:
        monkeypatch.setattr("murmura.swarm.runtime.hosting.device._LARGE_ELEMENTS", 0)
    config = transformers.CONFIG_MAPPING[kind](
        vocab_size=20,
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=LAYERS,
        head_dim=4,
        num_attention_heads=4,
        num_key_value_heads=2,
        initializer_range=0.2,
        tie_word_embeddings=False,
    )
    x = torch.tensor([(row + [-1] * 8)[:8] for row, _ in examples], dtype=torch.int32)
    y = torch.where(torch.arange(8) >= torch.tensor([[n] for _, n in examples]), x, -1)
    y[y < 0] = -100
    y[:, 0].view(torch.float32).fill_(2.0)
    calls, attend = [], torch.nn.functional.scaled_dot_product_attention

    def counted(query, *arguments, **options):
        calls.append(query.device.type)
        return attend(query, *arguments, **options)

    def results(device):
        torch.manual_seed(0)
        module = CausalLm(transformers.AutoModelForCausalLM.from_config(config)).to(device)
        losses = example_losses(module, x, y)
        losses.sum().backward()
        return [losses.detach().cpu(), *(weight.grad.cpu() for weight in module.parameters())]

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", counted)
    torch.testing.assert_close(results(NAME), results("cpu"), rtol=1e-3, atol=1e-5)
    assert (calls.count(CARD.type), calls.count("cpu")) == (LAYERS * groups, LAYERS * len(examples))


@pytest.mark.parametrize("decayed", [0, 7, 20])
def test_the_fused_optimizer_takes_the_steps_of_the_cpu(card, decayed):
    def state(device):
        drawn = torch.randn(4, 20, generator=torch.Generator().manual_seed(0)).to(device)
        parameters, spec = drawn[0].clone(), AdamWSpec(weight_decay=0.5)
        optimizer = FlatAdamW(spec, parameters, decayed_elements=decayed)
        for step in range(3):
            optimizer.apply(drawn[step + 1], rate=0.1, step=step + 5)
        return [vector.cpu() for vector in (parameters, *optimizer.vectors().values())]

    torch.testing.assert_close(state(NAME), state("cpu"))


def test_8_bit_adamw_takes_the_steps_of_the_cpu_in_larger_spans(card, monkeypatch):
    def stepped(device):
        drawn = torch.randn(2, 1000, generator=torch.Generator().manual_seed(0)).to(device)
        FlatAdamW8(AdamWSpec(), drawn[0], decayed_elements=300).apply(drawn[1], rate=0.1, step=0)
        return drawn[0].cpu()

    monkeypatch.setattr(flat, "SPAN_ELEMENTS", 64)
    torch.testing.assert_close(stepped(NAME), stepped("cpu"))
    assert card.calls["addcdiv"] + card.calls["addcdiv_"] == 1


def test_loss_chunks_grow_with_the_memory(card, tmp_path, monkeypatch):
    make_folder(tmp_path / "model", hidden_size=64)
    run = read_run_file(write_run(tmp_path, "collective", rank=0))
    task = open_task(run, kept_in=tmp_path)
    learner = Learner(run, task, task.batches(0, salt=b""), seed=1, device=NAME)
    module, batch = learner.hosted.module, learner.batches(0)
    monkeypatch.setattr(footprint, "LOSS_CHUNK_LOGITS", run.model.vocabulary)

    def scored(budget):
        module.activation_budget = budget
        card.calls.clear()
        return learner.score(learner.flat, batch), card.calls["nll_loss_forward"]

    expected, chunks = scored(0)
    actual, fewer = scored(module.activations.size(batch.x.numel(), footprint.Savings()) * 3 // 4)
    assert actual == pytest.approx(expected, rel=1e-5)
    assert fewer <= chunks / 8


def test_the_next_batch_is_drawn_before_the_step_waits_for_the_gpu(card):
    learner, drawn = learner_of(RUN, NAME), []

    def draw(step, batches=learner.batches):
        drawn.append((step, card.waits))
        return batches(step)

    learner.batches = draw
    card.reset()
    for _ in range(2):
        learner.train_batch()
    assert drawn == [(0, 0), (1, 0), (2, 3)]


def test_a_wrong_guess_is_discarded_and_none_needs_a_download(card, monkeypatch):
    learner, drawn = learner_of(RUN, NAME), []
    monkeypatch.setattr(
        learner.task, "batch_at", lambda at: drawn.append(at[0]) or learner.batches(0)
    )
    learner.has_samples = lambda positions: max(positions) < 10
    for start in (0, 2, 8):
        learner.train_samples(range(start, start + 2), progress=0, scale=1)
    assert drawn == [0, 2, 4, 8]
