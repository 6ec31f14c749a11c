"""Lists the cuts that suit some machines. Pure arithmetic.

A member that overstates its speed or memory gets more layers and slows the run, as a slow host can
anyway. No report can give a member more layers than its own report allows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from murmura.protocols.owner.amendments.amendment import Recut
from murmura.protocols.pipeline.settings import PipelineSpec, pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.models.cut import Cut, layers_for_speed
from murmura.swarm.pipeline.planning.machines import Machine

_LAYER_SHARE_MIN: Final = 0.5
"""A machine whose fair share is less than this part of a layer gets no stage of its own."""
_MERITS: Final[tuple[Callable[[Machine], float], ...]] = (
    lambda machine: machine.speed,
    lambda machine: machine.upload_bytes_s,
    lambda machine: machine.speed * machine.upload_bytes_s,
    lambda machine: machine.capacity.middle,
)
"""Which of these makes the best hosts depends on what limits the run."""


def recuts(run: RunSpec, machines: Sequence[Machine], stages: int = 0) -> Iterator[Recut]:
    """Yield cuts that fit in memory.

    Args:
      stages: 0 for any number, but no fewer than the run has while its useful machines allow that.
    """
    table = run.settings(PipelineSpec)
    layers = pipeline_of(run).model.layers
    useful = _useful(machines, layers)
    replicas = table.replicas_to_start if table.spares else len(useful) // table.stages
    fewest = max(1, min(layers, len(useful) // max(1, replicas)))
    if table.spares:
        fewest = max(min(fewest, table.stages), min(2, len(machines), table.stages))
    for count in (stages,) if stages else range(fewest, min(len(machines), layers) + 1):
        pool = useful if count <= len(useful) else machines
        has_spares = table.spares and count > 1
        if (
            has_spares
            and not stages
            and replicas > 1
            and count > max(fewest, len(pool) // replicas)
        ):
            continue  # it would take away replicas that the owner has asked for
        for hosts in _selections(pool, count * replicas) if has_spares else (pool,):
            for groups in _arrangements(hosts, count):
                with suppress(ValueError):
                    yield _cut_for_groups(run, groups)
                    break


def _selections(machines: Sequence[Machine], count: int) -> list[tuple[Machine, ...]]:
    """Return the best machines by each merit, with those that insist. Present hosts win ties."""
    count = max(count, sum(machine.insists for machine in machines))
    rankings = (
        sorted(machines, key=lambda m: (not m.insists, -merit(m), m.stage is None))
        for merit in _MERITS
    )
    chosen = (tuple(sorted(ranked[:count], key=lambda m: m.peer)) for ranked in rankings)
    return list(dict.fromkeys(chosen))


def _useful(hosts: Sequence[Machine], layers: int) -> list[Machine]:
    speed_per_layer = _speed_of(hosts) / max(layers, len(hosts))
    return [host for host in hosts if host.speed >= _LAYER_SHARE_MIN * speed_per_layer]


def _arrangements(hosts: Sequence[Machine], stages: int) -> Iterator[list[list[Machine]]]:
    """Yield the hosts of each stage, first in the order that moves the fewest layers."""
    present = [[host for host in hosts if host.stage == stage] for stage in range(stages)]
    if all(present) and sum(map(len, present)) == len(hosts):
        yield present
    groups: list[list[Machine]] = [[] for _ in range(stages)]
    for host in sorted(hosts, key=lambda host: -host.speed):
        min(groups, key=_speed_of).append(host)
    yield sorted(groups, key=lambda group: (group[0].stage is None, group[0].stage))
    # The embedding and the output layer need the most memory.
    *small, largest = sorted(groups, key=lambda group: min(h.capacity.last for h in group))
    yield [*reversed(small), largest]


def _speed_of(group: Sequence[Machine]) -> float:
    return sum(host.speed for host in group)


def _cut_for_groups(run: RunSpec, groups: Sequence[Sequence[Machine]]) -> Recut:
    """Raises ValueError if the model does not fit."""

    def fits(stage: int, cut: Cut) -> bool:
        return all(host.can_hold(cut) for host in groups[stage])

    return Recut(
        layers=layers_for_speed(pipeline_of(run).model, list(map(_speed_of, groups)), fits),
        hosts=tuple(tuple(sorted(host.peer for host in group)) for group in groups),
    )
