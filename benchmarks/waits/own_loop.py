"""A PyTorch loop of some steps, which `attach`es if a state directory follows their number."""

from __future__ import annotations

import sys

import torch
from torch import nn


def main(steps: int, state_dir: str = "") -> None:
    model = nn.Sequential(nn.Linear(256, 1024), nn.GELU(), nn.Linear(1024, 256))
    optimizer = torch.optim.AdamW(model.parameters())
    swarm = None
    if state_dir:
        import murmura

        swarm = murmura.attach(
            optimizer,
            model=model,
            steps=steps,
            state_dir=state_dir,
            listen=["/ip4/127.0.0.1/tcp/0"],
        )
    for _ in range(steps):
        x = torch.randn(64, 256)
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()
    if swarm:
        swarm.leave()


if __name__ == "__main__":
    main(int(sys.argv[1]), *sys.argv[2:])
