"""Choose how often a new run is validated, and on how many sequences."""

from __future__ import annotations

from typing import Final

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.design import Design
from murmura.node.commands.create.findings import Findings
from murmura.swarm.runtime.planning.sample_cost import token_flops
from murmura.swarm.runtime.planning.tables import Commented, Table
from murmura.swarm.runtime.planning.watching import (
    Evaluations,
    affordable_samples,
    evaluations_within,
    repeated_evaluations,
)

_USEFUL_SAMPLES: Final = 16
"""Even a short run validates this many, if it can afford them."""


def evaluation_keys(choices: Choices, found: Findings, design: Design) -> Table:
    """Return these keys of `[training]`."""
    data = found.data
    work = design.work
    every = work.evaluate_every
    if data.teach == "facts":
        why = "they are memorized, so there is no validation loss; `murmura eval` checks them"
        return {
            "teach": Commented("facts", why),
            "evaluate_every": Commented(every, "steps between the samples in `murmura status`"),
        }
    samples = max(_USEFUL_SAMPLES, every * work.batch // 4)
    if choices.own_data:
        total = "each member's"
    elif data.validation_sequences:
        samples = min(data.validation_sequences, samples)
        total = f"{data.validation_sequences:,}"
    else:
        return {"evaluate_every": Commented(0, "there is no validation data")}
    sharing = 1 if choices.own_data else max(1, choices.members, choices.expect, choices.stages)
    chosen = evaluations_within(
        _affordable(choices, found, design),
        steps=work.steps,
        finest=Evaluations(every, samples),
        repeats=repeated_evaluations(sharing, staged=bool(choices.stages)),
        multiple=1 if found.model else work.batch,
    )
    return {
        "evaluate_every": Commented(
            chosen.every, "steps between evaluations of the validation loss"
        ),
        "evaluation_samples": Commented(chosen.samples, f"of {total} validation sequences"),
    }


def _affordable(choices: Choices, found: Findings, design: Design) -> float:
    model = found.model
    forward = 2 * (model.active_parameters if model else design.trained_parameters)
    training = token_flops(model) if model else 3 * forward
    forward *= found.data.objective.forward_passes
    samples = design.work.steps * design.work.batch
    tokens = samples * found.data.work_tokens(staged=bool(choices.stages))
    return affordable_samples(tokens * training, found.data.sequence_tokens * forward)
