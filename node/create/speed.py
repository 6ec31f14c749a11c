"""The assumed speed and number of a new run's machines, where nothing is measured."""

from __future__ import annotations

from murmura.node.create.choices import USUAL_MEMBERS, Choices
from murmura.node.create.findings import Findings
from murmura.node.modes import info_of
from murmura.protocols.run import RunSpec
from murmura.swarm.models import footprint


def sample_flops(run: RunSpec, found: Findings) -> float:
    """Return the computation of one training sample. Frozen weights need no gradients."""
    model = run.model.transformer
    assert model is not None
    active = footprint.parameters_of(model, footprint.whole(model))
    if found.model:
        active = found.model.active_parameters
    tokens = found.data.work_tokens(staged=bool(info_of(run.mode).stages(run)))
    return tokens * active * (4 if run.model.lora else 6)


def expected_members(run: RunSpec, choices: Choices) -> int:
    needed = max(choices.members, info_of(run.mode).nodes_to_start(run))
    return needed if needed > 1 else USUAL_MEMBERS
