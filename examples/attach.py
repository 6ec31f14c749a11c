"""Train a small network with other peers by adding one call to a PyTorch loop.

    python attach.py               starts a run and prints an invite
    python attach.py murmura1...   joins it

Each peer trains on its own partition of scikit-learn's digits, which stays local. All peers finish
with the same model.
"""

from __future__ import annotations

import argparse
import hashlib
import time

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits

import murmura

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
parser.add_argument("invite", nargs="?")
parser.add_argument("--part", type=int, default=0, help="data partition to train on: 0, 1 or 2")
parser.add_argument("--steps", type=int, default=2000, help="number of steps in a new run")
parser.add_argument("--friends", type=int, default=0, help="wait for this many other peers")
parser.add_argument("--listen", default="/ip4/0.0.0.0/tcp/0")
options = parser.parse_args()

digits = load_digits()
x = torch.tensor(digits.data, dtype=torch.float32) / 8 - 1  # (1797, 64)
y = torch.tensor(digits.target)  # (1797,)
mine = torch.arange(options.part, 1400, 3)
test = slice(1400, None)

model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
adamw = torch.optim.AdamW(model.parameters(), lr=1e-3)

strategy = None
if options.friends:
    strategy = murmura.DiLoCo(
        outer_rate=1.0, outer_momentum=0.0, gather_floor_s=5.0, peers_to_start=1 + options.friends
    )
swarm = murmura.attach(
    adamw,
    options.invite,
    model=model,
    strategy=strategy,
    steps=options.steps,
    listen=(options.listen,),
)
while not swarm.finished:
    chosen = mine[torch.randint(len(mine), (16,))]
    adamw.zero_grad()
    F.cross_entropy(model(x[chosen]), y[chosen]).backward()
    adamw.step()
    time.sleep(0.01)  # simulate a slower step
swarm.leave()

right = (model(x[test]).argmax(1) == y[test]).float().mean().item()
weights = torch.cat([parameter.detach().flatten() for parameter in model.parameters()]).numpy()
print(
    f"{100 * right:.1f} % accuracy with the model {hashlib.sha256(weights.tobytes()).hexdigest()[:8]}"
)
