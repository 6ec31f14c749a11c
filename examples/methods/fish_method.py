"""FISH Mask (Sung et al. 2021, arXiv:2111.09839): train only a fixed 1% of the parameters.

Adapted: the first round's squared mean stands in for the Fisher information, and traffic stays
dense. The result differs from the initial model in few values, so it can be stored as a patch.
"""

import torch

import murmura


class FishMask(murmura.OuterMethod):
    share = 0.01

    def __init__(self, spec, fragments, parameters):
        super().__init__(spec, fragments, parameters)
        self.frozen = torch.zeros_like(self.parameters)  # 1 where frozen

    def vectors(self):
        return {"parameters": self.parameters, "frozen": self.frozen}

    def adjust_gradient(self, gradient):
        gradient.mul_(1 - self.frozen.to(gradient))

    def step(self, fragment, mean, *, last=False, rates=None):
        frozen = self.fragments.read(self.frozen, fragment)
        if not frozen.any():
            order = torch.argsort(mean.abs(), descending=True, stable=True)
            frozen = frozen.index_fill(0, order[max(1, int(self.share * len(mean))) :], 1.0)
        # Weight decay and momentum move frozen parameters locally.
        self.descend(fragment, mean * (1 - frozen), 1.0 if last else self.plain_rate(rates))
        self.fragments.scatter(frozen, fragment, self.frozen)


murmura.register_method("fish", FishMask)
