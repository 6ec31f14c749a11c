"""Train a network with binary weights, on which the peers vote.

    python fedvote.py               starts a run and prints an invite
    python fedvote.py murmura1...   joins it

Adapted from FedVote (Yue et al. 2021, arXiv:2110.02998), whose peers vote on the weights. Here they
vote on the direction of each latent weight, with the outer method `lion`: also one bit each.
"""

import argparse

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn

import murmura

STEPS = 600
RATE = 0.01


class BinaryLinear(nn.Linear):
    """Computes with the signs of latent weights, which get the gradient (straight-through)."""

    def forward(self, x):
        signs = self.weight + (self.weight.sign() - self.weight).detach()
        return F.linear(x, signs / self.in_features**0.5, self.bias)


def network():
    return nn.Sequential(BinaryLinear(64, 256), nn.ReLU(), BinaryLinear(256, 10))


def steps(model, optimizer, x, y):
    """Yield after each step. The rate decays, so that the signs settle."""
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, STEPS)
    while True:
        chosen = torch.randint(len(x), (32,))
        optimizer.zero_grad()
        F.cross_entropy(model(x[chosen]), y[chosen]).backward()
        optimizer.step()
        schedule.step()
        yield


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("invite", nargs="?")
    parser.add_argument("--peers", type=int, default=1, help="wait until the run has this many")
    parser.add_argument("--listen", default="/ip4/0.0.0.0/tcp/0")
    options = parser.parse_args()
    x, y = map(torch.tensor, load_digits(return_X_y=True))
    x = x.float() / 8 - 1
    model = network()
    adam = torch.optim.Adam(model.parameters(), lr=RATE)
    strategy = murmura.DiLoCo(method="lion", local_steps=10, peers_to_start=options.peers)
    swarm = murmura.attach(
        adam,
        options.invite,
        model=model,
        steps=STEPS,
        listen=(options.listen,),
        strategy=None if options.invite else strategy,
    )
    for _ in steps(model, adam, x[:1400], y[:1400]):
        if swarm.finished:
            break
    swarm.leave()
    print(f"{100 * (model(x[1400:]).argmax(1) == y[1400:]).float().mean():.1f} % accuracy")
