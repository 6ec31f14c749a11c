"""AdamW (arXiv:1711.05101) on a flat vector: what torch.optim.AdamW computes, up to rounding."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from murmura.protocols.run import AdamWSpec
from murmura.swarm.runtime.hosting.exact import multiply_add, power, sqrt
from murmura.swarm.runtime.hosting.flat import spans, zeros_like


class FlatAdamW:
    """Updates `parameters` (n,) in place. Weight decay applies to the first `decayed_elements`."""

    def __init__(self, spec: AdamWSpec, parameters: Tensor, *, decayed_elements: int) -> None:
        self._spec = spec
        self._parameters = parameters
        self._decayed_elements = decayed_elements
        self.exp_avg = zeros_like(parameters)
        self.exp_avg_sq = zeros_like(parameters)
        self.is_fused = not parameters.is_cpu
        """Use torch's single kernel, whose rounding depends on the machine."""

    def vectors(self) -> Mapping[str, Tensor]:
        return {"exp_avg": self.exp_avg, "exp_avg_sq": self.exp_avg_sq}

    def scalars(self) -> Mapping[str, Tensor]:
        return {}

    @torch.no_grad()
    def apply(self, gradient: Tensor, *, rate: float, step: int) -> None:
        vectors = (self._parameters, gradient, self.exp_avg, self.exp_avg_sq)
        size = None if gradient.is_cpu else len(gradient)
        for span in spans(len(gradient), size):
            parts = [vector[span] for vector in vectors]
            decayed = max(0, self._decayed_elements - span.start)
            if self.is_fused:
                self._apply_fused(parts, decayed, rate, step)
            else:
                adamw_step(self._spec, *parts, decayed=decayed, rate=rate, step=step)

    def _apply_fused(self, vectors: Sequence[Tensor], split: int, rate: float, step: int) -> None:
        from torch.optim.adamw import adamw

        spec = self._spec
        for span, decay in ((slice(0, split), spec.weight_decay), (slice(split, None), 0.0)):
            parameters, *others = ([vector[span]] for vector in vectors)
            if len(parameters[0]):
                count = torch.full((), step, dtype=torch.float32, device=parameters[0].device)
                gradients, exp_avgs, exp_avg_sqs = others
                adamw(
                    parameters,
                    gradients,
                    exp_avgs,
                    exp_avg_sqs,
                    [],
                    [count],
                    fused=True,
                    amsgrad=False,
                    maximize=False,
                    lr=rate,
                    beta1=spec.beta1,
                    beta2=spec.beta2,
                    eps=spec.eps,
                    weight_decay=decay,
                )


def adamw_step(
    spec: AdamWSpec,
    parameters: Tensor,
    gradient: Tensor,
    exp_avg: Tensor,
    exp_avg_sq: Tensor,
    *,
    decayed: int,
    rate: float,
    step: int,
) -> None:
    """Update one span of the parameters and of both moments in place, with the same bits on any CPU."""
    scratch = gradient - exp_avg
    multiply_add(exp_avg, scratch, 1.0 - spec.beta1, out=exp_avg)
    torch.mul(gradient, 1.0 - spec.beta2, out=scratch)
    multiply_add(exp_avg_sq.mul_(spec.beta2), scratch, gradient, out=exp_avg_sq)
    parameters[: max(0, decayed)].mul_(1.0 - rate * spec.weight_decay)
    root_correction = math.sqrt(1.0 - power(spec.beta2, step + 1))
    denominator = sqrt(exp_avg_sq, out=scratch).div_(root_correction).add_(spec.eps)
    parameters.addcdiv_(exp_avg, denominator, value=-rate / (1.0 - power(spec.beta1, step + 1)))
