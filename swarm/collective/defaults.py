"""The default settings of a collective run. Does not import torch."""

from __future__ import annotations

import math
from typing import Final

from murmura.protocols.learning.recipes import collective_recipe, recipe_name
from murmura.swarm.runtime.planning.estimates import ASSUMED_MEMBERS
from murmura.swarm.runtime.planning.tables import Commented, ModeTable, Table, Workload

_SMALL_MODEL: Final = 500_000
_MOMENTUM: Final = 0.8
"""For a large group that trains from scratch. Measured only with three members."""
_TUNING_RATE_MAX: Final = 1.5
"""Averaging shrinks N unrelated updates by sqrt(N), which a fine-tuning run's outer learning rate
compensates for. At 2, the updates that all members share would oscillate.
"""


def _table(work: Workload) -> Table:
    rounds = _adaptive_rounds(work) if work.divides_work else _fixed_rounds(work)
    return rounds | _averaging_keys(work.trained_parameters)


def _adaptive_rounds(work: Workload) -> Table:
    recipe = collective_recipe(recipe_name(pretrained=work.pretrained), work.optimizer)
    return {
        "peers_to_start": Commented(work.members or None, "training waits for them"),
        "expected_peers": Commented(work.expected_members or None, "the run is sized for them"),
        "recipe": Commented(
            recipe, "local batches, round length and outer rates adapt to the nodes"
        ),
        "spares": Commented(True, "a further node trains only if the run then ends sooner"),
        "spot_checks": Commented(
            True, "a much faster node gets its full share once its work is verified"
        ),
    }


def _fixed_rounds(work: Workload) -> Table:
    expected = work.members or ASSUMED_MEMBERS
    local_steps = work.local_steps
    wait_s = min(600, max(20, round(4 * local_steps * work.step_s)))
    return {
        "peers_to_start": max(1, work.members),
        "local_steps": Commented(local_steps, "steps between averaging rounds"),
        "outer_rate": min(_TUNING_RATE_MAX, round(math.sqrt(expected), 2))
        if work.pretrained
        else 1.0,
        "outer_momentum": 0.0 if work.pretrained else round(_MOMENTUM * (1 - 1 / expected), 2),
        "early_share": Commented(
            1.0, "slow members finish their steps: nobody else has their data"
        ),
        "gather_floor_s": Commented(wait_s, "how long a round waits for them"),
        "gather_ceiling_s": 3 * wait_s,
    }


def _averaging_keys(parameters: int) -> Table:
    """A small model's rounds are limited by latency, so it gets the faster and finer codec."""
    name, bits = ("int8", 8) if parameters < _SMALL_MODEL else ("e3m0", 4)
    megabytes = parameters * bits / 8e6
    return {
        "codec": Commented(name, f"{bits}-bit quantization: {megabytes:,.1f} MB per update"),
        "aggregate": Commented("clip", "limits how far a faulty peer can move the average"),
        "resume_exchanges": Commented(True, "an average keeps its finished parts if a node leaves"),
    }


DEFAULT_TABLE: Final = ModeTable(
    _table, "each node trains a full copy of the model and periodically averages with its peers"
)
