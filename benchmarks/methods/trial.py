"""One run of real peers with one outer method, in virtual time."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final
from unittest import mock

import torch
import trio

from murmura.protocols.collective import planner, recipe
from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.run import RunSpec
from testkit.swarm.example_methods import load_example
from testkit.virtual.swarm import Machine, Swarm, simulate

PEERS: Final = 8
PLUGINS: Final = ("sparseloco", "lgreco")


@dataclass(frozen=True, slots=True)
class Tuning:
    """Factors on the planner's choices. Every method has these two, and no others."""

    outer_rate: float = 1.0
    round_length: float = 1.0


@dataclass(frozen=True, slots=True)
class Outcome:
    loss: float
    seconds: float
    rounds: int
    bytes_up: int
    bytes_down: int
    """Per peer, with all protocol messages."""


def train(
    run: RunSpec, method: str, upload_bytes_s: float | None, tuning: Tuning, peers: int = PEERS
) -> Outcome:
    torch.set_num_threads(1)
    if method in PLUGINS:
        load_example(f"{method}_method")

    async def script(swarm: Swarm) -> Outcome:
        nodes = await swarm.add(dict.fromkeys(range(peers), Machine(upload_bytes_s=upload_bytes_s)))
        await swarm.until(
            lambda: (
                any(node.peer.finished for node in nodes)
                or all(node.peer.divergence.halted for node in nodes)
            )
        )
        first = next((node for node in nodes if node.peer.finished), nodes[0])
        return Outcome(
            loss=round(first.loss, 4),
            seconds=trio.current_time(),
            rounds=first.peer.core.state.rounds,
            bytes_up=sum(node.rates.sent_bytes for node in nodes) // peers,
            bytes_down=sum(node.rates.received_bytes for node in nodes) // peers,
        )

    table = replace(run.table, method=method, codec="e3m0", peers_to_start=peers)
    with _tuned(tuning):
        return simulate(
            replace(run, table=table, training=replace(run.training, evaluate_every=0)), script
        )


@contextmanager
def _tuned(tuning: Tuning) -> Iterator[None]:
    """Scale the planner's results, which no run-file key can do."""

    def outer_rates(kind: recipe.Recipe, samples: list[int], *pace: float) -> OuterRates:
        rates = recipe.outer_rates(kind, samples, *pace)
        return replace(rates, rate=rates.rate * tuning.outer_rate)

    def best_setup(
        budget: recipe.Budget, costs: tuple[recipe.Cost, ...], link_s: float
    ) -> recipe.Setup:
        best = recipe.best_setup(budget, costs, link_s)
        steps = max(1, round(tuning.round_length * max(best.targets) / max(best.batches)))
        scaled = recipe._setup(budget, costs, best.batches, steps, link_s if costs[1:] else 0.0)
        # The planner's forecast stays the same, so that it puts no more peers on standby.
        efficiency = best.useful_samples_per_s * scaled.round_s / sum(scaled.targets)
        return best if tuning.round_length == 1 else replace(scaled, efficiency=efficiency)

    rounds_min = max(1, round(recipe.ROUNDS_MIN / tuning.round_length))
    with mock.patch.multiple(
        planner, outer_rates=outer_rates, best_setup=best_setup, ROUNDS_MIN=rounds_min
    ):
        yield
