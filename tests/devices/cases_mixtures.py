"""The experts of a `transformers` mixture."""

import pytest
import torch

from murmura.protocols.run.optimizer import MuonSpec
from murmura.swarm.runtime.hosting.device import precision
from murmura.swarm.runtime.hosting.module import HostedModule
from testkit.swarm.huggingface.experts import TOKENS, mixture, trained
from tests.devices.card import CARD


def gradient(network, device):
    with precision(device):
        logits = network.to(device)(TOKENS.to(device)).logits
    parts = torch.autograd.grad(logits.float().square().mean(), trained(network))
    return torch.cat([part.cpu().flatten() for part in parts])


@pytest.mark.parametrize(("capability", "error"), [((6, 1), 1e-4), ((8, 0), 0.1)])
@pytest.mark.parametrize(("bits", "rank"), [(32, 0), (16, 4), (8, 4)])
@pytest.mark.parametrize("kind", ["qwen3_moe", "gpt_oss"])
def test_a_mixture_has_the_gradient_of_the_cpu(card, kind, bits, rank, capability, error):
    card.capability = capability
    expected = gradient(mixture(kind, bits=bits, rank=rank), torch.device("cpu"))
    found = gradient(mixture(kind, bits=bits, rank=rank), CARD)
    assert found.dist(expected) < error * expected.norm()
    card.assert_products()


def test_muon_with_adam_for_the_experts_takes_the_step_of_the_cpu(card):
    spec = MuonSpec(kind="muon", expert_scale=0.2)
    on_cpu, on_card = (
        HostedModule(mixture("qwen3_moe", bits=32, rank=0), spec, device=device)
        for device in ("cpu", str(CARD))
    )
    direction = torch.randn_like(on_cpu.flat)
    for hosted in (on_cpu, on_card):
        hosted.apply(direction, rate=0.1)
    torch.testing.assert_close(on_card.flat.cpu(), on_cpu.flat, rtol=0, atol=1e-3)
