"""SAVIC (Chezhegov et al. 2024, arXiv:2406.00846): local SGD with a scaling that all peers share.

The scaling changes only when peers average. Adapted: it is estimated from the rounds' means, not
from fresh gradients, and is relative to its own mean. Use it with the `sgd` optimizer.
"""

import torch

import murmura
from murmura.swarm.runtime.hosting.finite import require_finite


class Savic(murmura.OuterMethod):
    beta = 0.9
    floor = 0.1
    """No step grows by more than its inverse."""

    def __init__(self, spec, fragments, parameters):
        super().__init__(spec, fragments, parameters)
        self.squares = torch.zeros_like(self.parameters)

    def vectors(self):
        return {"parameters": self.parameters, "squares": self.squares}

    def adjust_gradient(self, gradient):
        scale = self.squares.to(gradient.device).sqrt()
        if (typical := scale.mean()) > 0:
            gradient.div_((scale / typical).clamp(min=self.floor))

    def step(self, fragment, mean, *, last=False, rates=None):
        squares = self.fragments.read(self.squares, fragment)
        squares = self.beta * squares + (1 - self.beta) * (mean * mean)
        require_finite(squares)
        self.descend(fragment, mean, 1.0 if last else self.plain_rate(rates))
        self.fragments.scatter(squares, fragment, self.squares)


murmura.register_method("savic", Savic)
