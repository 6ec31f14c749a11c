"""Peers that train on the digits in one process, with the product's arithmetic and no network."""

import copy
import itertools

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.runtime.averaging.clipping import clipped_mean
from murmura.swarm.runtime.averaging.codecs import CODECS
from murmura.swarm.runtime.tensors.wire import from_wire
from murmura.swarm.training.script.attached import ScriptLearner

_X, _Y = load_digits(return_X_y=True)
DIGITS = torch.cat([torch.tensor(_X) / 8 - 1, torch.tensor(_Y)[:, None]], dim=1).float()
TRAIN, TEST = DIGITS[:1400], DIGITS[1400:]
"""A row is 64 pixels and a label."""


def loss_of(model, rows):
    return F.cross_entropy(model(rows[:, :-1]), rows[:, -1].long())


def accuracy(model):
    return 100 * float((model(TEST[:, :-1]).argmax(1) == TEST[:, -1]).float().mean())


def plain_steps(model, optimizer, rows, batch=32):
    while True:
        optimizer.zero_grad()
        loss_of(model, rows[torch.randint(len(rows), (batch,))]).backward()
        optimizer.step()
        yield


def five_peers(model, steps_of, *, rate, rounds, attacked=False, **table):
    """Return the first peer's model. In an attack, the last peer multiplies its proposals by -10."""
    spec = CollectiveSpec(outer_rate=1.0, outer_momentum=0.0, **table)
    models = [copy.deepcopy(model) for _ in range(5)]
    optimizers = [torch.optim.Adam(each.parameters(), lr=rate) for each in models]
    replicas = [Replica(ScriptLearner(optimizer), spec) for optimizer in optimizers]
    loops = list(map(steps_of, models, optimizers, TRAIN.chunk(5)))
    for version in range(1, rounds + 1):
        for replica, loop in zip(replicas, loops, strict=True):
            for _ in range(spec.local_steps):
                next(loop)
            replica.learner.copy_in()
        proposals, weights = [replica.propose(0) for replica in replicas], [0.2] * 5
        proposals[-1] = -10 * proposals[-1] if attacked else proposals[-1]
        if (mean := replicas[0].outer.combine(proposals, weights)) is None:
            mean = torch.stack(proposals).mean(0)
        if spec.aggregate == "clip":
            clipped_mean(proposals, weights, mean)
        for replica in replicas:
            replica.apply(0, mean, History(version=version), overlapped=False, last=False)
            replica.learner.write_back()
    return models[0]


def encoded_rounds(optimizers, step, spec, weights=None):
    """Yield each round's bytes of one proposal and one mean. `step(peer)` takes a local step."""
    replicas = [Replica(ScriptLearner(optimizer), spec) for optimizer in optimizers]
    shares = torch.tensor(weights or [1.0] * len(replicas))
    for version in itertools.count(1):
        for peer, replica in enumerate(replicas):
            for _ in range(spec.local_steps):
                step(peer)
            replica.learner.copy_in()
        own = replicas[0].outer.codec_of(0)
        up, down = (own, own.of_means(len(replicas))) if own else [CODECS[spec.codec]] * 2
        proposals = torch.stack([received(up, replica.propose(0)) for replica in replicas])
        mean = received(down, shares @ proposals / shares.sum())
        for replica in replicas:
            replica.apply(0, mean, History(version=version), overlapped=False, last=False)
            replica.learner.write_back()
        yield sum(from_wire(tensor).nbytes for tensor in up.encode(mean) + down.encode(mean))


def received(codec, values):
    return codec.decode(codec.encode(values), len(values))
