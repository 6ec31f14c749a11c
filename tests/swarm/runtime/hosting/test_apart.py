"""Parameters that are on the processor while a device computes with a copy of them."""

from __future__ import annotations

import copy

import torch

from murmura.protocols.run import AdamWSpec
from murmura.swarm.runtime.hosting.module import HostedModule


def trained(hosted: HostedModule) -> torch.Tensor:
    """Do everything that changes parameters, and return what the module then computes."""
    x = torch.linspace(-1, 1, 8).view(2, 4)
    for _ in range(3):
        y = hosted.module(x)
        hosted.differentiate(y, torch.ones_like(y), (), count=1)
        hosted.apply(hosted.gradient().clone(), rate=0.01)
    hosted.move(torch.full_like(hosted.flat, 0.5))
    hosted.blend(torch.ones_like(hosted.flat), share=0.25)
    held = hosted.snapshot()
    hosted.move(torch.ones_like(hosted.flat))
    hosted.load(held)
    with torch.no_grad():
        return hosted.module(x)


def test_a_device_of_its_own_computes_with_every_change() -> None:
    module = torch.nn.Linear(4, 3)
    together = HostedModule(copy.deepcopy(module), AdamWSpec())
    apart = HostedModule(copy.deepcopy(module), AdamWSpec(), apart=True)
    assert torch.equal(trained(apart), trained(together))
    assert torch.equal(apart.flat, together.flat)
    assert apart.weights[0].data_ptr() != apart.flat.data_ptr()
