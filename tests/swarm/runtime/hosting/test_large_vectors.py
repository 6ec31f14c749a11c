import pytest
import torch

from murmura.protocols.run import AdamWSpec, SgdSpec
from murmura.swarm.runtime.hosting import flat, module
from murmura.swarm.runtime.hosting.finite import norm
from murmura.swarm.runtime.hosting.module import HostedModule

EIGHT_BITS = AdamWSpec(state_bits=8, weight_decay=0.0)


def hosted(spec):
    torch.manual_seed(0)
    return HostedModule(torch.nn.Linear(37, 29), spec)


def train(model, steps):
    """The inputs' scales, and so those of neighbouring gradients, differ by a factor of 1,000."""
    for step in steps:
        x = torch.randn(8, 37, generator=torch.Generator().manual_seed(step)) * torch.logspace(
            0, -3, 37
        )
        model.backpropagate((model.module(x) - x[:, :29]).square().mean())
        model.apply(model.gradient(), rate=0.003)
    return model.flat


@pytest.mark.parametrize("spec", [AdamWSpec(), EIGHT_BITS, SgdSpec(kind="sgd")])
def test_spans_a_freed_gradient_and_a_resume_change_no_bit(monkeypatch, spec):
    expected = train(hosted(spec), range(6))
    monkeypatch.setattr(flat, "SPAN_ELEMENTS", 128)
    monkeypatch.setattr(module, "_LARGE_ELEMENTS", 1)
    first, second = hosted(spec), hosted(spec)
    train(first, range(3))
    assert first.module.weight.grad is None
    second.load(first.state())
    assert torch.equal(train(second, range(3, 6)), expected)


@pytest.mark.parametrize(("spare_vectors", "is_kept"), [(3, False), (4, True)])
def test_ample_memory_keeps_a_large_gradient(monkeypatch, spare_vectors, is_kept):
    monkeypatch.setattr(module, "_LARGE_ELEMENTS", 1)
    layer = torch.nn.Linear(8, 8, bias=False)
    model = module.HostedModule(layer, AdamWSpec(), spare_bytes=spare_vectors * layer.weight.nbytes)
    before = model.gradient().fill_(1.0)
    model.apply(before, rate=0.1)
    assert (model.gradient() is before) == is_kept
    assert not model.gradient().any()


def test_8_bit_moments_follow_adamw_with_a_quarter_of_the_state():
    small, exact = hosted(EIGHT_BITS), hosted(AdamWSpec(weight_decay=0.0))
    start = exact.flat.clone()
    error = train(small, range(200)) - train(exact, range(200))
    assert error.norm() < 0.1 * (exact.flat - start).norm()
    assert sum(t.nbytes for t in small.state().values()) < 6.2 * len(start)


def test_a_parameter_without_gradients_comes_to_rest_with_8_bit_moments():
    model = hosted(EIGHT_BITS)
    gradient, positions = torch.ones_like(model.flat), []
    for step in range(300):
        gradient[0] = step < 10
        model.apply(gradient, rate=0.01)
        positions.append(float(model.flat[0]))
    assert positions[0] > positions[250] == positions[-1]


def test_the_norm_of_a_long_vector_is_accurate():
    assert norm(torch.full((1 << 26,), 0.1)) == pytest.approx(819.2, rel=2e-3)


def test_other_parameters_are_used_without_a_copy_and_restored_after_an_error():
    model = hosted(AdamWSpec())
    other = torch.zeros_like(model.flat)
    with model.using(other):
        assert model.module.weight.data_ptr() == other.data_ptr()
    with pytest.raises(RuntimeError), model.using(other):
        model.module(torch.ones(1))
    assert model.module.weight.data_ptr() == model.flat.data_ptr()
