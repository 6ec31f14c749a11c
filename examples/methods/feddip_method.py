"""FedDIP (Long et al. 2023, arXiv:2309.06805): prune the shared model during training.

Updates go to a dense copy, so a pruned weight can return (error feedback). Adapted: there is no
incremental regularization, and local steps and traffic stay dense. Only the result is sparse.
"""

import torch

import murmura
from murmura.swarm.runtime.hosting.finite import require_finite


class FedDIP(murmura.OuterMethod):
    sparsity = 0.9

    def __init__(self, spec, fragments, parameters):
        super().__init__(spec, fragments, parameters)
        self.dense = self.parameters.clone()

    def vectors(self):
        return {"parameters": self.parameters, "dense": self.dense}

    def step(self, fragment, mean, *, last=False, rates=None):
        rate = 1.0 if last else self.plain_rate(rates)
        dense = self.fragments.read(self.dense, fragment) - rate * mean
        require_finite(dense)
        # Each round prunes a quarter of what is left to prune.
        target = int(self.sparsity * len(dense))
        pruned = int((self.fragments.read(self.parameters, fragment) == 0).sum())
        count = target if last else target - max(0, target - pruned) * 3 // 4
        smallest = torch.argsort(dense.abs(), stable=True)[:count]
        self.fragments.scatter(dense, fragment, self.dense)
        self.fragments.scatter(dense.index_fill(0, smallest, 0.0), fragment, self.parameters)


murmura.register_method("feddip", FedDIP)
