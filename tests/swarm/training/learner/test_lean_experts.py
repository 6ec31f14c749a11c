"""A learner with 16-bit experts, beside one in float32."""

import math

import pytest
import torch

from murmura.protocols.errors import LocalProtocolError
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.causal_lm import build_whole
from murmura.swarm.inputs.huggingface.experts import lean_stacks
from murmura.swarm.inputs.huggingface.lean import build_lean
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.errors import NonFiniteError, StepInterruptedError
from murmura.swarm.runtime.hosting.lean_experts import LeanExperts, Momentum
from murmura.swarm.runtime.hosting.muon import orthogonalize
from testkit.node.losses import inject_loss
from testkit.swarm.huggingface.experts import TOKENS, mixture
from testkit.swarm.huggingface.lean import lean_run, learner_of, momentum_vector, with_optimizer
from tests.swarm.resident import Allocations


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return lean_run(tmp_path_factory.mktemp("lean"))


def weights_of(learner):
    return spool.clone(learner.flat, None)


def twin_of(learner, run):
    twin = learner_of(with_optimizer(run, expert_bits=32))
    twin.replace_parameters(weights_of(learner))
    return twin


@pytest.mark.parametrize("kind", ["qwen3_moe", "gpt_oss", "nemotron_h"])
@pytest.mark.parametrize("has_weights", [False, True])
def test_it_builds_the_float32_model_rounded_and_has_its_gradient(run, tmp_path, kind, has_weights):
    network = mixture(kind)
    (network if has_weights else network.config).save_pretrained(tmp_path)
    options = {"seed": 3, "tied": False, "files": 2}
    lean, plain = build_lean(tmp_path, **options), build_whole(tmp_path, **options)
    experts = LeanExperts(lean, run.optimizer)
    assert experts.weights.keys() == lean_stacks(plain).keys() != set()
    for name, weight in plain.named_parameters():
        if name in experts.weights:
            weight.data = weight.data.bfloat16().float()
        assert torch.equal(lean.get_parameter(name).float(), weight), name
    for module in (lean, plain):
        module(TOKENS).square().mean().backward()
    for name, weight in plain.named_parameters():
        held = experts.momenta.get(name)
        found = held.values.float() if held else lean.get_parameter(name).grad
        assert found.dist(weight.grad) <= 0.01 * weight.grad.norm() + 1e-9, name


def test_experts_that_the_library_computes_itself_are_refused(tmp_path):
    mixture("llama4_text").config.save_pretrained(tmp_path)
    with pytest.raises(DataError, match="llama4_text model cannot be trained in 16 bits"):
        build_lean(tmp_path, seed=0, tied=False, files=2)


@pytest.mark.parametrize("spare_bytes", [None, 1])
def test_a_step_is_muons_with_any_microbatches_and_recomputation(run, spare_bytes):
    learner = learner_of(run, spare_bytes=spare_bytes)
    twin = twin_of(learner, run)
    assert learner.layout.pieces == twin.layout.pieces
    before = twin.layout.views(weights_of(twin))
    gradients = twin.layout.views(twin.try_gradient(twin.batches(0), torch.clone)[0])
    assert learner.train_batch().finite
    spec = run.optimizer
    for name, weights in learner.whole.experts.weights.items():
        rows, columns = weights.shape[1:]
        momentum = learner.whole.experts.momenta[name].values.float() / spec.expert_momentum
        assert momentum.dist(gradients[name]) < 0.02 * gradients[name].norm()
        update = orthogonalize(momentum) * math.sqrt(max(1, rows / columns)) * spec.lr
        expected = before[name] * (1 - spec.lr * spec.weight_decay) - update
        assert weights.float().dist(expected) < 0.2 * update.norm()


def test_passes_allocate_no_tensor_as_large_as_a_stack(tmp_path):
    learner = learner_of(lean_run(tmp_path, num_experts=64, num_hidden_layers=1))
    learner.hosted.gradient()
    smallest = min(map(torch.numel, learner.whole.experts.weights.values()))
    with Allocations(above=smallest - 1) as allocations:
        learner.passes.compute(learner.batches(0).take([0]), 1, gradient=True)
    assert momentum_vector(learner).any()
    assert not allocations.sizes


def test_a_snapshot_resumes_exactly_and_one_in_float32_is_refused(run):
    first, second = learner_of(run), learner_of(run)
    first.train_batch()
    trained, tensors = first.snapshot()
    second.load(tensors, trained=trained)
    for learner in (first, second):
        learner.train_batch()
    assert torch.equal(weights_of(first), weights_of(second))
    with pytest.raises(LocalProtocolError, match="16-bit experts"):
        second.load(twin_of(learner_of(run), run).snapshot()[1], trained=0)
    assert torch.equal(weights_of(first), weights_of(second))


def test_evaluations_and_trial_gradients_change_nothing(run):
    learner = learner_of(run)
    initial = weights_of(learner)
    learner.train_batch()
    before = learner.snapshot()[1]
    batch = learner.batches(0)
    assert learner.score(initial, batch) > learner.score(learner.flat, batch)
    assert learner.sample_scores(initial, [batch]) == [learner.score(initial, batch)]
    assert learner.try_gradient(batch, torch.norm)[0] > 0
    learner.whole.reset_gradient()
    torch.testing.assert_close(learner.snapshot()[1], before, rtol=0, atol=0)


def fail_in_backward(monkeypatch, action, *, call=10):
    """Act once, when some experts have their gradient and others do not."""
    add = Momentum.add_product
    calls = iter(range(1, 1 << 30))

    def adding(momentum, experts, left, right):
        add(momentum, experts, action(left) if next(calls) == call else left, right)

    monkeypatch.setattr(Momentum, "add_product", adding)


def raising(error):
    def act(_):
        raise error

    return act


@pytest.mark.parametrize("fault", ["loss", "expert", "interruption"])
def test_a_failed_pass_changes_no_weight_and_leaves_nothing_of_its_gradient(
    run, monkeypatch, fault
):
    learner = learner_of(run)
    learner.train_batch()
    before = weights_of(learner)
    if fault == "interruption":
        fail_in_backward(monkeypatch, raising(StepInterruptedError()))
        with pytest.raises(StepInterruptedError):
            learner.train_batch()
    else:
        if fault == "loss":
            inject_loss(monkeypatch, math.nan, steps=[0])
        else:  # the trunk's gradient and the loss stay finite
            fail_in_backward(monkeypatch, lambda left: left * math.nan)
        assert not learner.train_batch().finite
    assert torch.equal(weights_of(learner), before)
    assert all(tensor.isfinite().all() for tensor in learner.snapshot()[1].values())
    learner.whole.experts.apply(rate=0.0)
    assert torch.equal(weights_of(learner), before)
    assert learner.train_batch().finite


def test_a_pass_that_runs_out_of_memory_counts_its_batch_once(run, monkeypatch):
    sound, short = learner_of(run), learner_of(run)
    sound.train_batch()
    fail_in_backward(monkeypatch, raising(torch.OutOfMemoryError()))
    assert short.train_batch().finite
    expected = momentum_vector(sound)
    assert momentum_vector(short).dist(expected) < 0.02 * expected.norm()


def test_a_step_that_could_overflow_the_experts_is_refused_before_the_trunk_moves(run):
    learner = learner_of(run)
    next(iter(learner.whole.experts.weights.values()))[0, 0, 0] = 3e38
    before = weights_of(learner)
    with pytest.raises(NonFiniteError):
        learner.whole.apply(torch.ones_like(learner.hosted.flat), rate=0.1)
    assert torch.equal(weights_of(learner), before)
