import pytest
import torch
import torch.nn.functional as F

from murmura.swarm.training.rehearsal.divergence import divergence, soft_labels_of


def drawn(seed, deviation):
    return deviation * torch.randn(6, 500, generator=torch.Generator().manual_seed(seed))


def gradient(logits, base):
    logits = logits.clone().requires_grad_()
    return torch.autograd.grad(divergence(logits, soft_labels_of(base)).sum(), logits)[0]


@pytest.mark.parametrize("deviation", [0.0, 1.0, 200.0])
def test_an_unchanged_model_has_no_loss_and_no_gradient(deviation):
    base = drawn(0, deviation)
    assert divergence(base, soft_labels_of(base)).abs().max() < 1e-5
    assert gradient(base, base).abs().max() < 1e-5


def test_it_is_a_close_lower_bound_of_the_whole_divergence():
    base = drawn(0, 4.0)
    tuned = base + drawn(1, 1.0)
    whole = F.kl_div(tuned.log_softmax(1), base.softmax(1), reduction="none").sum(1)
    found = divergence(tuned, soft_labels_of(base))
    assert ((0.8 * whole < found) & (found <= whole)).all()


def test_a_token_that_the_base_model_never_says_is_pushed_down():
    base = drawn(0, 4.0)
    base[:, 0] = -30
    tuned = base.clone()
    tuned[:, 0] = 300
    assert (gradient(tuned, base)[:, 0] > 0.5).all()


def test_a_tie_for_the_last_place_does_not_change_the_gradient():
    one = drawn(0, 1.0).sort(descending=True).values
    kept = soft_labels_of(one).size(2)
    other = one.clone()
    one[:, kept] = one[:, kept - 1] - 1e-6
    other[:, kept] = one[:, kept - 1] + 1e-6
    assert not torch.equal(soft_labels_of(one)[:, 0], soft_labels_of(other)[:, 0])
    assert (gradient(drawn(1, 1.0), one) - gradient(drawn(1, 1.0), other)).abs().max() < 1e-6
