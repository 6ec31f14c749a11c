"""Muon and the warmup-stable-decay schedule."""

import copy

import pytest
import torch
from torch import nn

from murmura.moe.huggingface.model import GatedExpert
from murmura.protocols.run.optimizer import MuonSpec
from murmura.swarm.runtime.hosting import muon
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.hosting.schedule import learning_rate

SPEC = MuonSpec(kind="muon")


def model():
    torch.manual_seed(0)
    shapes = {"up": (8, 24), "down": (24, 8), "head": (8, 5)}
    linear = {name: nn.Linear(*shape, bias=False) for name, shape in shapes.items()}
    return nn.ModuleDict({"embedding": nn.Embedding(5, 8), **linear})


def test_orthogonalization_keeps_the_singular_vectors_and_evens_out_the_values():
    torch.manual_seed(0)
    u, _, vh = torch.linalg.svd(torch.randn(3, 8, 24), full_matrices=False)
    found = u.mT @ muon.orthogonalize(u * torch.logspace(2, 0.5, 8) @ vh) @ vh.mT
    values = found.diagonal(dim1=1, dim2=2)
    torch.testing.assert_close(found, values.diag_embed(), rtol=0, atol=1e-3)
    assert (values - 1).abs().max() < 0.35
    assert not muon.orthogonalize(torch.zeros(1, 2, 3)).any()


def torchs_iteration(matrices):
    x = matrices / torch.linalg.matrix_norm(matrices, keepdim=True)
    for _ in range(5):
        gram = x @ x.mT
        x = 3.4445 * x + (-4.775 * gram + 2.0315 * gram @ gram) @ x
    return x


def test_with_the_same_polynomial_it_matches_torchs_muon_and_adam(monkeypatch):
    monkeypatch.setattr(muon, "orthogonalize", torchs_iteration)
    theirs = model()
    ours = HostedModule(copy.deepcopy(theirs), SPEC)
    adam = {"betas": (SPEC.momentum, SPEC.beta2), "eps": SPEC.eps}
    hidden = [theirs.up.weight, theirs.down.weight]
    optimizers = (
        torch.optim.Muon(hidden, lr=0.1, momentum=SPEC.momentum, weight_decay=SPEC.weight_decay),
        torch.optim.Adam([theirs.embedding.weight], lr=0.1 * SPEC.embedding_scale, **adam),
        torch.optim.Adam([theirs.head.weight], lr=0.1 * SPEC.head_scale, **adam),
    )
    for _ in range(3):
        gradient = torch.randn_like(ours.flat)
        for name, view in ours.layout.views(gradient).items():
            theirs.get_parameter(name).grad = view.clone()
        ours.apply(gradient, rate=0.1)
        for optimizer in optimizers:
            optimizer.step()
    for name, view in ours.layout.views(ours.flat).items():
        atol = 5e-3 if name.startswith(("up", "down")) else 1e-5  # torch iterates in bfloat16
        torch.testing.assert_close(view, theirs.get_parameter(name), rtol=0, atol=atol)


@pytest.mark.parametrize("is_stacked", [False, True])
def test_with_a_scale_of_their_own_experts_use_adam(is_stacked):
    module = GatedExpert({"down_proj": torch.zeros(4, 8)})
    if is_stacked:
        experts = nn.ParameterDict({"down_proj": torch.zeros(2, 4, 8)})
        module = nn.ModuleDict({"mlp": nn.ModuleDict({"experts": experts})})
    hosted = HostedModule(module, MuonSpec(kind="muon", expert_scale=0.5))
    gradient = torch.linspace(-1, 1, len(hosted.flat))
    hosted.apply(gradient, rate=0.1)
    torch.testing.assert_close(hosted.flat, -0.05 * gradient.sign())


@pytest.mark.parametrize("compact", [False, True])
def test_a_snapshot_resumes_exactly(compact):
    first, second = HostedModule(model(), SPEC), HostedModule(model(), SPEC)
    first.apply(torch.randn_like(first.flat), rate=0.1)
    second.load(first.snapshot(compact=compact))
    gradient = torch.randn_like(first.flat)
    for hosted in (first, second):
        hosted.apply(gradient.clone(), rate=0.1)
    assert torch.equal(first.flat, second.flat)


def test_only_adams_parameters_have_a_second_moment_and_others_are_zeros_for_earlier_peers():
    hosted = HostedModule(model(), SPEC)
    hosted.apply(torch.randn_like(hosted.flat), rate=0.1)
    state, compact = hosted.state(), hosted.state(compact=True)
    unused = state.keys() - compact.keys()
    assert unused == {"exp_avg_sq/up.weight", "exp_avg_sq/down.weight"}
    assert state.keys() == hosted.snapshot().keys()
    assert not any(state[name].any() for name in unused)
    storages = {
        t.untyped_storage().data_ptr(): t.untyped_storage().nbytes() for t in state.values()
    }
    assert sum(storages.values()) <= sum(tensor.nbytes for tensor in compact.values()) + 4
    hosted.restart(hosted.flat)
    assert not any(compact[name].any() for name in compact if name.startswith("exp_avg"))


def test_wsd_warms_up_holds_and_decays_linearly():
    spec = MuonSpec(
        kind="muon", lr=1.0, lr_min=0.2, warmup_steps=10, schedule="wsd", decay_share=0.5
    )
    rates = [learning_rate(spec, step=step, steps=110) for step in (0, 9.5, 60, 85, 110, 200)]
    assert rates == pytest.approx([0.1, 1.0, 1.0, 0.6, 0.2, 0.2])
