"""Recomputes both passes of another member's stage on the CPU, a few layers at a time.

The forward pass keeps only the input of each group of layers, and the backward pass loads the groups
again in reverse. A member can thus audit a stage that does not fit beside its own. The CPU also keeps
a failing GPU from accusing others. All functions block.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.models.contract import StageModule
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.pipeline.stage.objective import stage_objective
from murmura.swarm.pipeline.stage.sample import joined_sample, sample_of
from murmura.swarm.runtime.hosting.module import PARAMETERS
from murmura.swarm.runtime.hosting.progress import watch_layers
from murmura.swarm.runtime.state.tensor_file import TensorReader


@dataclass(frozen=True, slots=True)
class Results:
    """What a stage has computed for one microbatch; see `Slot`."""

    output: Tensor | None
    gradient: Tensor | None
    sample: Tensor


@dataclass(frozen=True, slots=True)
class StageReplay:
    """Methods raise DataError, OSError and SafetensorError."""

    run: RunSpec
    groups: Sequence[Cut]
    copy: Path
    """The stage's trained parameters."""

    def compute(self, x: Tensor, feedback: Tensor) -> Results:
        inputs = [x]
        with torch.no_grad():
            for cut in self.groups[:-1]:
                module = self._load(cut)
                inputs.append(self._forward(module, cut, inputs[-1], feedback))
                _unload(module)
        samples: dict[str, Tensor] = {}
        output, gradient = self._differentiate(self.groups[-1], inputs.pop(), feedback, samples)
        for cut in reversed(self.groups[:-1]):
            assert gradient is not None
            _, gradient = self._differentiate(cut, inputs.pop(), gradient, samples)
        return Results(output, gradient, joined_sample(samples))

    def _differentiate(
        self, cut: Cut, x: Tensor, feedback: Tensor, samples: dict[str, Tensor]
    ) -> tuple[Tensor | None, Tensor | None]:
        """Return the output and the input's gradient, and add these layers to `samples`."""
        module = self._load(cut)
        x = x if cut.is_first else x.detach().requires_grad_()
        y = self._forward(module, cut, x, feedback)
        torch.autograd.backward(y, None if cut.is_last else feedback)
        for name, weight in module.named_parameters():
            if weight.requires_grad:
                gradient = torch.zeros_like(weight) if weight.grad is None else weight.grad
                samples[name] = sample_of(gradient).clone()
        _unload(module)
        return None if cut.is_last else y.detach(), x.grad

    def _forward(self, module: StageModule, cut: Cut, x: Tensor, targets: Tensor) -> Tensor:
        """Return the activations, or the loss at the end of the model."""
        objective = stage_objective(self.run, module)
        return objective.losses(x, targets).mean() if cut.is_last else objective.forward(x)

    @torch.no_grad()
    def _load(self, cut: Cut) -> StageModule:
        module = model_kind(self.run.model).build_stage(cut, self.run.seed)
        module.sequence_weight = 1 / pipeline_of(self.run).sequences
        module.activation_budget = 0
        watch_layers(module)
        reader = TensorReader(self.copy)
        for name, weight in module.named_parameters():
            if weight.requires_grad:
                weight.copy_(reader.read(f"{PARAMETERS}/{name}"))
        return module


def _unload(module: StageModule) -> None:
    """Free the weights now. The modules refer to each other, and a collection would stall all threads."""
    for each in module.modules():
        each._parameters.clear()
