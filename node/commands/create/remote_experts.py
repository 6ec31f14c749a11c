"""`murmura new --mode moe`: how many machines must host a model's experts, and how rows travel."""

from __future__ import annotations

import math

from murmura.moe.planning.defaults import host_keys
from murmura.moe.planning.forecast import expert_count, experts_within
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.draft import Draft
from murmura.node.commands.create.findings import Findings
from murmura.node.errors import ConfigError
from murmura.node.stored.forecast.equivalents import with_best_activations
from murmura.node.stored.forecast.memory import forecasts, least_need
from murmura.protocols.learning.notes import Say, Topic
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.shown import counted
from murmura.swarm.runtime.planning.tables import Commented


def check_experts(model: HuggingFaceSpec) -> None:
    """Raise DataError unless nodes can build this model's experts one by one."""
    from murmura.moe.huggingface.model import ExpertSource  # loads torch

    ExpertSource(model, seed=0)


def with_hosts(draft: Draft, choices: Choices, found: Findings, say: Say) -> Draft:
    """Wait for enough machines to hold a Hugging Face model's experts. Raises ConfigError."""
    run = draft.run()
    memory = choices.hardware(found.machine).memory[0]
    trunk, _ = forecasts(run)
    need = least_need(run, trunk, memory)
    left = memory.gpu_bytes - need.gpu_bytes or memory.host_bytes - need.host_bytes
    room = experts_within(run, left)
    count = expert_count(run)
    fitting = f"a machine with {memory} has room for {min(room, count):,} of {count:,} experts"
    larger = "use `murmura new PATH --memory SIZE` for larger machines"
    if not room:
        raise ConfigError(fitting, larger)
    needed = math.ceil(count / room)
    nodes = choices.members or needed
    if nodes < needed:
        raise ConfigError(fitting, f"use `murmura new PATH --members {needed}`, or {larger}")
    say(
        Topic.MEMORY.summary(
            f"Memory: {fitting}; training starts with {counted(nodes, 'member')} (`murmura new PATH --members N`)"
        )
    )
    if nodes == needed > 1:
        say(Topic.MEMBERS.warning("no member is spare, so training pauses whenever one is away"))
    model = run.model.require(HuggingFaceSpec)
    draft = draft.with_keys("moe", host_keys(model, nodes, choices.upload))
    return _with_activations(draft, choices, found, say) if choices.upload else draft


def _with_activations(draft: Draft, choices: Choices, found: Findings, say: Say) -> Draft:
    """Return the draft with 4-bit rows if its 8-bit ones would wait for the link."""
    run = draft.run()
    hardware = choices.hardware(found.machine)
    best = with_best_activations(run, hardware, choices.member_count(run))
    kind = best.settings(MoeSpec).activations
    say(Topic.MEMBERS.detail(f"Activations: {kind.removeprefix('int')} bits, for {hardware.link}"))
    return draft.with_keys("moe", {"activations": Commented(kind, f"for {hardware.link}")})
