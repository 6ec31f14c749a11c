"""Compute exact gradients on four workers, although some of them respond late or never.

    python gradient_coding.py                        starts a run, prints an invite and trains
    python gradient_coding.py murmura1... --part 0   works until Ctrl-C; parts 0 to 3 are needed

Adapted from sequential gradient coding (Krishnan et al. 2023, arXiv:2211.13802): its simpler scheme,
selective repetition, for bursts of one round. Its main, multiplexed scheme is left out.

Each worker has half of the data, and any three responses give the whole gradient. If two are
missing, one worker repeats its task in the next round. Two models take turns, so neither waits for
that. A worker is a remote layer of one expert.
"""

import argparse
import functools
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import Tensor, nn

import murmura
from murmura.moe.calls.errors import TooFewExpertsError

PEERS = 4
NEEDED = 3
STEPS = 50

Exchange = Callable[[Mapping[int, Tensor]], dict[int, Tensor]]
"""One round: sends parameters to some workers, and returns the responses that arrive in time."""


class Worker(nn.Module):
    """Maps linear classifiers (rows, 640) to coded gradients of their loss.

    A shard's coefficient is a monic polynomial in the worker's number, with roots at the workers
    that lack it. The responses thus lie on a polynomial whose leading coefficient is the gradient.
    """

    def __init__(self, part: int, x: Tensor, y: Tensor, needed: int = NEEDED) -> None:
        super().__init__()
        roots = (torch.arange(len(x))[:, None] + torch.arange(1, needed)) % PEERS
        coefficients = (part - roots).prod(1) / len(x)
        mine = coefficients != 0
        self.x = x[mine]
        self.targets = F.one_hot(y[mine], 10)
        self.coefficients = nn.Parameter(coefficients[mine, None])

    def forward(self, models: Tensor) -> Tensor:
        errors = (self.x @ models.view(-1, 64, 10)).softmax(2) - self.targets
        return (self.x.T @ (self.coefficients * errors)).flatten(1)


@dataclass
class Job:
    model: Tensor
    responses: dict[int, Tensor] = field(default_factory=dict)

    def unanswered(self) -> list[int]:
        return [worker for worker in range(PEERS) if worker not in self.responses]

    def decode(self, needed: int) -> Tensor:
        """Return the polynomial's leading coefficient, which is a divided difference."""
        used = list(self.responses)[:needed]
        terms = [self.responses[i] / math.prod(i - j for j in used if j != i) for i in used]
        return torch.stack(terms).sum(0)


def gradients(
    exchange: Exchange, models: Iterable[Tensor], needed: int = NEEDED
) -> Iterator[Tensor]:
    """Yield each model's gradient, after the round in which the next model starts."""

    def play(tasks: Mapping[int, Job]) -> None:
        for worker, response in exchange({i: job.model for i, job in tasks.items()}).items():
            tasks[worker].responses[worker] = response

    def finish(job: Job) -> Tensor:
        while len(job.responses) < needed:  # more stragglers than the scheme tolerates
            play(dict.fromkeys(job.unanswered(), job))
        return job.decode(needed)

    previous: Job | None = None
    for job in map(Job, models):
        tasks = dict.fromkeys(range(PEERS), job)
        if previous and (missing := needed - len(previous.responses)) > 0:
            tasks |= dict.fromkeys(previous.unanswered()[:missing], previous)
        play(tasks)
        if previous:
            yield finish(previous)
        previous = job
    if previous:
        yield finish(previous)


def call_workers(workers: Sequence[nn.Module], tasks: Mapping[int, Tensor]) -> dict[int, Tensor]:
    responses = {}

    def call(worker: int) -> None:
        try:
            responses[worker] = workers[worker](tasks[worker]).detach()
        except TooFewExpertsError:
            time.sleep(0.05)  # calls to a host that has just failed return at once

    with ThreadPoolExecutor(PEERS) as pool:
        list(pool.map(call, tasks))
    return responses


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("invite", nargs="?")
    parser.add_argument("--part", type=int, choices=range(PEERS), default=0)
    parser.add_argument("--listen", default="/ip4/0.0.0.0/tcp/0")
    options = parser.parse_args()
    x, y = map(torch.tensor, load_digits(return_X_y=True))
    x = x.float() / 8 - 1
    if options.invite:
        with murmura.join(options.invite, listen=(options.listen,)) as swarm:
            experts = {f"worker{options.part}.0": Worker(options.part, x[:1400], y[:1400])}
            frozen = functools.partial(torch.optim.SGD, lr=0.0)
            murmura.Server(swarm, experts, optimizer=frozen).wait()
        return
    layers = {f"worker{part}": (1,) for part in range(PEERS)}
    run = murmura.experts_run("gradient coding", layers, width=640)
    models = [0.1 * torch.randn(1, 640) for _ in range(2)]
    with murmura.join(run=run, listen=(options.listen,)) as swarm:
        print(f"workers join with the invite {swarm.invite}", flush=True)
        workers = [murmura.RemoteMixtureOfExperts(swarm, name, k=1, wait_s=600) for name in layers]
        exchange = functools.partial(call_workers, workers)
        turns = models * STEPS
        for model, gradient in zip(turns, gradients(exchange, turns), strict=True):
            model.sub_(gradient, alpha=0.5)
    for model in models:
        correct = (x[1400:] @ model.view(64, 10)).argmax(1) == y[1400:]
        print(f"accuracy: {correct.float().mean():.3f}")


if __name__ == "__main__":
    main()
