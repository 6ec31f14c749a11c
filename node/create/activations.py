"""`murmura new --upload` for a pipeline: how far to compress what passes between its stages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from murmura.node.create.choices import Choices
from murmura.node.create.draft import Commented, Draft
from murmura.node.create.findings import Findings
from murmura.node.create.length import GPU_FLOPS
from murmura.node.modes import info_of
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.swarm.mode_info import StepTime

_GAIN_MIN: Final = 1.05
"""Four bits add noise to the gradient, so they must make a step at least this much faster."""


def with_activations(
    draft: Draft, choices: Choices, found: Findings, say: Callable[[str], None]
) -> Draft:
    """Return the draft with 4-bit activations if its 8-bit ones would wait for the link."""
    if choices.stages == 1:
        return draft
    link = f"{choices.upload * 8 / 1e6:g} Mbit/s of upload"
    coarse = draft.with_keys(choices.run_mode, {"activations": Commented("int4", f"for {link}")})
    drafts = {8: draft, 4: coarse}
    steps = {bits: _step(each.run(), choices, found) for bits, each in drafts.items()}
    bits = 4 if steps[8].seconds > _GAIN_MIN * steps[4].seconds else 8
    machines = "these machines" if choices.tflops else f"GPUs of {GPU_FLOPS / 1e12:g} TFLOP/s"
    say(
        f"Activations: {bits} bits. With {link}, {machines} would be busy"
        f" {steps[bits].utilization:.0%} of the time, limited by {steps[bits].limit}"
    )
    return drafts[bits]


def _step(run: RunSpec, choices: Choices, found: Findings) -> StepTime:
    """Adapters need no weight gradients, but a stage that fills its GPU recomputes its layers."""
    info = info_of(run.mode)
    assert info.step_time is not None
    parameters = run.model.require(HuggingFaceSpec).active_layer_parameters
    layer_flops = 6 * parameters * found.data.work_tokens(staged=True)
    speeds = choices.stage_flops or (GPU_FLOPS,) * choices.stages
    costs = info.part_costs(run)
    rates = [speed / (cost * layer_flops) for speed, cost in zip(speeds, costs, strict=True)]
    return info.step_time(run, choices.members or choices.stages, rates, choices.upload)
