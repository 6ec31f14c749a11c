"""Credit each routed expert with its Shapley value on your own text.

    python shapley.py LIBRARY TEXT     LIBRARY is from `murmura export`; TEXT has a sample per line

Adapted from VerFedSV (Fan et al. 2022, arXiv:2201.02658), which values vertically split data. Here
a set of experts is worth the loss that it saves over the base model if each sample takes the best
of them. That game has a closed form, so no subsets are sampled.
"""

import sys
from pathlib import Path

import torch
import torch.nn.functional as F

from murmura.swarm.results.expert_library.expert import BASE
from murmura.swarm.results.expert_library.features import tokens_of
from murmura.swarm.results.expert_library.files import open_library


def shapley_values(gains):
    """Return the values (experts,), given each expert's gain on each sample, (experts, samples)."""
    ordered, order = gains.nan_to_num(0.0).clamp(min=0).sort(dim=0)
    # Each increment of a sample's gain is split among the experts that reach it.
    increments = ordered.diff(dim=0, prepend=torch.zeros_like(ordered[:1]))
    shares = (increments / torch.arange(len(gains), 0, -1)[:, None]).cumsum(0)
    return torch.empty_like(shares).scatter(0, order, shares).mean(1)


def value_experts(library, samples):
    """Return each expert's value in nats per token. A sample is a tensor of at least two tokens."""

    def losses(expert):
        with library.using(expert):
            module = library.model.module
            return torch.stack([F.cross_entropy(module(s[None, :-1])[0], s[1:]) for s in samples])

    experts = library.experts()
    gains = losses(BASE) - torch.stack([losses(expert) for expert in experts])
    return dict(zip([e.name for e in experts], shapley_values(gains).tolist(), strict=True))


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    library = open_library(Path(sys.argv[1]))
    lines = Path(sys.argv[2]).read_text("utf-8").splitlines()
    tokens = [tokens_of(library.model, line)[: library.model.context] for line in lines]
    samples = [torch.tensor(sample) for sample in tokens if len(sample) > 1]
    for name, value in value_experts(library, samples).items():
        print(f"{value:.4f}  {name}")
