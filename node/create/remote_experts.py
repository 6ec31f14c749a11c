"""What `murmura new --mode moe` writes: the experts' table, and how many machines must host them."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from murmura.moe.forecast import expert_count, experts_within
from murmura.node.create.choices import Choices
from murmura.node.create.design import Design
from murmura.node.create.draft import Commented, Draft, Table, two_digits
from murmura.node.create.findings import Findings
from murmura.node.errors import ConfigError
from murmura.node.host.config import load
from murmura.node.run.forecast import Machine, forecasts, least_need, usable_machine
from murmura.protocols.moe.settings import expert_hidden
from murmura.protocols.recipes import recipe_name
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.shown import counted

_BYTE_EXPERTS: Final = 8
_AVERAGE_EVERY: Final = 8
_OVERLAP_FLOPS_MIN: Final = 5e8
"""Per layer and step. Below it, the further calls take longer than the computation that they hide."""
_STATE_BYTES: Final = 12
"""Per parameter of a backup: the weight and two moments."""
_BACKUP_BYTES_PER_S: Final = 2e6
"""Each host's share of the network and of its keepers' disks."""
_BACKUP_SHARE: Final = 0.1
"""The most that backups take of a stated upload."""


def check_experts(model: HuggingFaceSpec) -> None:
    """Raise DataError unless nodes can build this model's experts one by one."""
    from murmura.moe.huggingface.model import ExpertSource  # loads torch

    ExpertSource(model, seed=0)


def moe_table(choices: Choices, found: Findings, design: Design) -> Table:
    if found.model is None:
        experts = _byte_experts(choices, design)
    else:
        tokens = design.work.batch * found.data.sequence_tokens / (choices.members or 1)
        experts = _model_experts(found.model, tokens)
    recipe = recipe_name(pretrained=found.has_weights)
    return {
        **experts,
        "nodes_to_start": _nodes_to_start(choices.members or 1),
        "recipe": Commented(recipe, "members divide the work, and end with one model"),
        "average_every": Commented(_AVERAGE_EVERY, "steps between averages of all but the experts"),
        "trunk_codec": Commented("e3m0", "those travel as 4-bit differences"),
    }


def _model_experts(model: HuggingFaceSpec, tokens: float) -> Table:
    """`tokens` are those of one member's step."""
    assert model.mixture is not None
    microbatches = Commented(2, "in flight: one computes while the others wait for experts")
    if 6 * tokens * model.active_parameters < _OVERLAP_FLOPS_MIN * model.layers:
        microbatches = Commented(1, "steps this small would lose time by overlapping")
    return {
        "grid": Commented([model.mixture.experts], "these three repeat the model's config"),
        "k": model.mixture.active,
        "hidden": expert_hidden(model),
        "activations": Commented("int8", 'half the traffic of "bfloat16"'),
        "microbatches": microbatches,
    }


def _byte_experts(choices: Choices, design: Design) -> Table:
    """Two experts together are as wide as the dense model's feed-forward layer."""
    return {
        "grid": Commented([choices.moe or _BYTE_EXPERTS], "experts per layer"),
        "k": Commented(2, "experts per byte"),
        "hidden": 2 * design.model.value["width"],
        "expert_rate": Commented(0.4, "experts step once for each trainer"),
    }


def _nodes_to_start(nodes: int) -> Commented:
    return Commented(nodes, "the experts are divided among them, and later among all")


def with_hosts(draft: Draft, choices: Choices, say: Callable[[str], None]) -> Draft:
    """Wait for enough machines to hold a Hugging Face model's experts. Raises ConfigError."""
    run = draft.run()
    machine = Machine(choices.memory[0]) if choices.memory else usable_machine(load({}).config)
    trunk, expert = forecasts(run)
    need = least_need(run, trunk, machine)
    left = machine.gpu_bytes - need.gpu_bytes or machine.host_bytes - need.host_bytes
    room = experts_within(run, left)
    count = expert_count(run)
    fitting = f"a machine with {machine} has room for {min(room, count):,} of {count:,} experts"
    larger = "use `murmura new PATH --memory SIZE` for larger machines"
    if not room:
        raise ConfigError(fitting, larger)
    needed = math.ceil(count / room)
    nodes = choices.members or needed
    if nodes < needed:
        raise ConfigError(fitting, f"use `murmura new PATH --members {needed}`, or {larger}")
    say(
        f"Memory: {fitting}; training starts with {counted(nodes, 'member')} (`murmura new PATH --members N`)"
    )
    if nodes == needed > 1:
        say("Warning: no member is spare, so training pauses whenever one is away")
    bytes_per_s = min(_BACKUP_BYTES_PER_S, _BACKUP_SHARE * (choices.upload or math.inf))
    backup_s = _STATE_BYTES * expert.parameters * count / nodes / bytes_per_s
    every = Commented(
        two_digits(min(3600.0, max(15.0, backup_s))),
        "a failed host's experts lose this much training",
    )
    return draft.with_keys(
        "moe", {"nodes_to_start": _nodes_to_start(nodes), "snapshot_every_s": every}
    )
