"""The default settings of a gossip run. Does not import torch."""

from __future__ import annotations

import math
from typing import Final

from murmura.protocols.learning.recipes import recipe_name
from murmura.swarm.runtime.planning.estimates import ASSUMED_MEMBERS
from murmura.swarm.runtime.planning.tables import Commented, ModeTable, Table, Workload

_PRETRAINING_STEPS_MIN: Final = 8
_TUNING_INTERVAL: Final = 0.7
"""Times the root of the steps: about the round that a collective run chooses on a fast link."""


def _table(work: Workload) -> Table:
    neighbours = max(0, work.members - 1)
    steps = _divided_steps(work) if work.divides_work else _own_steps(work)
    codec = Commented("e3m0", "pushes carry the model's change, in 4 bits per parameter")
    return {
        "neighbours_to_start": neighbours,
        "degree": max(8, neighbours),
        **steps,
        "one_model": Commented(True, "all members end with the same model"),
        "independent_averages": 0,
        "correct": Commented(not work.pretrained, "restores the variance that averaging removes"),
        "codec": codec if work.dtype == "float32" else "exact",
        "link_share": Commented(0.5, "a slow link gets more steps between exchanges"),
        "screen": Commented(True, "refuses the models of a faulty member"),
    }


def _divided_steps(work: Workload) -> Table:
    if work.pretrained:
        batches = math.ceil(_TUNING_INTERVAL * math.sqrt(work.steps))
    else:
        batches = max(_PRETRAINING_STEPS_MIN, work.local_steps)
    return {
        "recipe": Commented(
            recipe_name(pretrained=work.pretrained), "members divide the steps and the data"
        ),
        "batches": Commented(batches, "steps between exchanges"),
        "buffer_share": Commented(0.01, "each model is averaged as it arrives"),
        "same_start": Commented(True, "all members start from the same weights"),
    }


def _own_steps(work: Workload) -> Table:
    batches = work.local_steps
    return {
        "batches": Commented(batches, "steps between exchanges"),
        "lead_max": Commented(2 * batches, "keeps members with little data from finishing early"),
        "own_share": round(1 / max(2, work.members or ASSUMED_MEMBERS), 2),
    }


DEFAULT_TABLE: Final = ModeTable(
    _table, "each node trains a full copy of the model and averages with its neighbours"
)
