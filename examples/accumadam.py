"""AccumAdam (Wang et al. 2024, arXiv:2410.11998), an optimizer for gossip.

    python accumadam.py               starts a run and prints an invite
    python accumadam.py murmura1...   joins it

A peer's small batches make Adam's moments noisy. AccumAdam steps on every batch, but updates the
lasting moments only with the mean gradient of several.
"""

import argparse

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn

import murmura


class AccumAdam(torch.optim.Optimizer):
    def __init__(self, parameters, lr=1e-3, betas=(0.9, 0.999), eps=1e-8, window=4):
        super().__init__(parameters, {"lr": lr, "betas": betas, "eps": eps, "window": window})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self._update(parameter, group)

    def _update(self, parameter, group):
        state = self.state[parameter]
        gradient = parameter.grad
        beta1, beta2 = group["betas"]
        window = group["window"]
        if not state:
            state.update({name: torch.zeros_like(parameter) for name in ("m", "v", "mean")}, step=0)
        updates = state["step"] // window + 1
        m = state["m"].lerp(gradient, 1 - beta1) / (1 - beta1**updates)
        v = state["v"].lerp(gradient**2, 1 - beta2) / (1 - beta2**updates)
        parameter -= group["lr"] * m / (v.sqrt() + group["eps"])
        state["mean"] += gradient / window
        state["step"] += 1
        if state["step"] % window == 0:
            state["m"].lerp_(state["mean"], 1 - beta1)
            state["v"].lerp_(state["mean"] ** 2, 1 - beta2)
            state["mean"].zero_()


def network():
    return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("invite", nargs="?")
    parser.add_argument("--steps", type=int, default=3000, help="number of steps in a new run")
    parser.add_argument("--listen", default="/ip4/0.0.0.0/tcp/0")
    options = parser.parse_args()
    x, y = map(torch.tensor, load_digits(return_X_y=True))
    x = x.float() / 8 - 1
    model = network()
    optimizer = AccumAdam(model.parameters(), lr=3e-3)
    strategy = murmura.Gossip(batch_every_s=0.02)  # leaves others time to join
    swarm = murmura.attach(
        optimizer,
        options.invite,
        model=model,
        steps=options.steps,
        listen=(options.listen,),
        strategy=None if options.invite else strategy,
    )
    while not swarm.finished:
        chosen = torch.randint(1400, (16,))
        optimizer.zero_grad()
        F.cross_entropy(model(x[chosen]), y[chosen]).backward()
        optimizer.step()
    swarm.leave()
    print(f"{100 * (model(x[1400:]).argmax(1) == y[1400:]).float().mean():.1f} % accuracy")
