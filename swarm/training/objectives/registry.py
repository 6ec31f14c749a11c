"""Finds the implementation of a run's objective."""

from __future__ import annotations

from typing import Final

from murmura.protocols.run import RunSpec
from murmura.protocols.run.objective import Dpo, Objective, Rehearsing
from murmura.swarm.training.objectives.base import ObjectiveKind
from murmura.swarm.training.objectives.dpo import DpoKind
from murmura.swarm.training.objectives.next_token import NextTokenKind
from murmura.swarm.training.objectives.rehearsing import RehearsingKind

OBJECTIVE_KINDS: Final[dict[type[Objective], type[ObjectiveKind]]] = {
    Objective: NextTokenKind,
    Rehearsing: RehearsingKind,
    Dpo: DpoKind,
}


def objective_kind(run: RunSpec) -> ObjectiveKind:
    return OBJECTIVE_KINDS[type(run.objective)](run)
