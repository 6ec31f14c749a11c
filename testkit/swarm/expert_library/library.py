"""A tiny model, and experts that are trained on texts of different tokens."""

import functools
from dataclasses import replace

import torch
import torch.nn.functional as F

from murmura.protocols.run.model import LoraSpec
from murmura.swarm.inputs.huggingface.adapters import add_adapters
from murmura.swarm.inputs.huggingface.network import CausalLm
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.results.expert_library.expert import BASE, Expert, Key
from murmura.swarm.results.expert_library.features import features_of
from murmura.swarm.results.expert_library.library import Library
from testkit.swarm.huggingface.families import write_family

LORA = LoraSpec(rank=8, alpha=16.0, targets=("v_proj", "o_proj", "up_proj", "down_proj"))


def rows_of(subject, count=8, seed=0):
    """Return rows (count, 16) that count cyclically through six tokens of their own, with skips."""
    draws = torch.rand(count, 16, generator=torch.Generator().manual_seed(100 * seed + subject))
    steps = torch.cat([(6 * draws[:, :1]).long(), 1 + (draws[:, 1:] < 0.1)], dim=1)
    return 40 + 6 * subject + steps.cumsum(1) % 6


class Members:
    """Trains each member's expert once, when it is first asked for."""

    def __init__(self, folder):
        model = open_folder(write_family("smollm2", folder))
        torch.manual_seed(0)
        self.model = replace(model, module=CausalLm(add_adapters(model.module.network, LORA)))
        self._initial = Expert("initial", self._adapters(), BASE.key)
        self.expert = functools.cache(self._train)

    def library(self, *experts):
        return Library(self.model, lambda: experts)

    def loss(self, expert, rows):
        with self.library().using(expert):
            return float(self._loss(rows))

    def noise(self, key):
        adapters = {name: torch.randn_like(t) for name, t in self._initial.adapters.items()}
        return Expert("noise", adapters, key)

    def _train(self, subject, member=0):
        rows = rows_of(subject, 64, seed=1 + member)
        with self.library().using(self._initial), torch.enable_grad():
            key = Key.of(features_of(self.model, rows.tolist()))
            trained = [p for p in self.model.module.parameters() if p.requires_grad]
            optimizer = torch.optim.Adam(trained, lr=0.01)
            for batch in rows.repeat(4, 1).split(8):
                optimizer.zero_grad()
                self._loss(batch).backward()
                optimizer.step()
        return Expert(f"{subject}-{member}", self._adapters(), key)

    def _loss(self, rows):
        return F.cross_entropy(self.model.module(rows[:, :-1]).transpose(1, 2), rows[:, 1:])

    def _adapters(self):
        named = self.model.module.named_parameters()
        return {name: p.detach().clone() for name, p in named if p.requires_grad}
