"""Adapts a new run's mode to the members' upload bandwidth, and explains each choice."""

from __future__ import annotations

import math
from typing import Final

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.draft import Draft
from murmura.node.commands.create.findings import Findings
from murmura.node.commands.create.stage_copies import with_copies
from murmura.node.modes import info_of
from murmura.node.stored.forecast.equivalents import with_best_activations
from murmura.node.stored.forecast.packing import with_best_packing
from murmura.node.stored.forecast.plan import plan_for, scaling_of
from murmura.protocols.learning.notes import Say, Topic
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import counted, duration
from murmura.swarm.gossip.timing import Pace
from murmura.swarm.runtime.planning.tables import Commented, Table

_METHOD_MEMBERS: Final = 4
"""Unless members are stated. Another value would change the run that a command creates."""
_PUSHES_MIN: Final = 8
_BATCHES_MAX: Final = 1 << 20


def adapted_to_link(draft: Draft, choices: Choices, found: Findings, say: Say) -> Draft:
    """Return the draft with the settings that suit a stated bandwidth."""
    if choices.stages > 1:
        draft = _with_packable_batch(draft, choices, found)
        if choices.upload:
            draft = with_activations(draft, choices, found, say)
        elif _has_slow_activations(draft.run(), choices, found):
            say(
                Topic.MEMBERS.summary(
                    "On home links, `murmura new PATH --upload 20Mbit` speeds it up by compressing more"
                )
            )
        draft = with_packing(draft, choices, found, say)
        draft = with_copies(draft, choices, found, say)
    elif choices.upload and choices.run_mode == "gossip":
        draft = with_interval(draft, choices, found, say)
    elif choices.upload and info_of(choices.run_mode).best_method:
        draft = with_method(draft, choices, found, say)
    return draft


def with_method(draft: Draft, choices: Choices, found: Findings, say: Say) -> Draft:
    """Return the draft with the method that suits the link."""
    run = draft.run()
    info = info_of(run.mode)
    assert info.best_method is not None
    hardware = choices.hardware(found.machine)
    nodes = choices.expect or (choices.members if choices.members > 1 else _METHOD_MEMBERS)
    best = info.best_method(run, nodes, hardware.speed(run))
    method = best.name
    forecast = best.forecast
    if round(forecast.speedup, 1) <= 1:
        cause = "over so slow a link" if best.link_too_slow else "in so short a run"
        say(Topic.MEMBERS.detail(f"Method: {method}"))
        say(
            Topic.MEMBERS.warning(
                f"averaging would take as long as it saves {cause},"
                " so several machines finish no sooner than one"
            )
        )
    else:
        default = scaling_of(run, hardware, nodes).speedup
        why = "lion would not help" if method == "diloco" else f"{default:.1f}x with diloco"
        why = "16-bit experts exclude lion" if run.has_lean_experts else why
        say(
            Topic.MEMBERS.detail(
                f"Method: {method}; {nodes} {hardware.compute.name} would be"
                f" {forecast.speedup:.1f}x as fast as"
                f" one ({why}), and average about every {duration(max(1.0, forecast.round_seconds))}"
                " (`murmura plan` measures it)"
            )
        )
    if method == "diloco":
        return draft
    chosen = Commented(method, f"for {hardware.link}")
    return draft.with_keys(run.mode, {"method": chosen, "codec": None, "aggregate": None})


def with_interval(draft: Draft, choices: Choices, found: Findings, say: Say) -> Draft:
    """Return the draft with enough steps between pushes for the link."""
    run = draft.run()
    hardware = choices.hardware(found.machine)
    nodes = choices.member_count(run)
    pace = Pace.of(run, nodes)
    spec = pace.spec
    step_s = hardware.speed(run).step_s(pace.local_batch)
    needed = math.ceil(pace.interval(step_s, choices.upload))
    longest = max(spec.batches, min(_BATCHES_MAX, run.training.steps // _PUSHES_MIN))
    batches = min(needed, longest)
    say(
        Topic.MEMBERS.detail(
            f"Interval: each of {nodes} {hardware.compute.name} sends"
            f" {pace.push_bytes / 1e6:,.1f} MB about every"
            f" {duration(max(1.0, needed * step_s))}; faster machines take more steps"
            " in between"
        )
    )
    if needed > longest:
        say(
            Topic.MEMBERS.warning(
                f"over so slow a link, members exchange fewer than {_PUSHES_MIN} times, and"
                " learn little from each other. Train longer, or fewer parameters"
            )
        )
    why = f"steps between exchanges, for {hardware.link}"
    keys: Table = {"batches": Commented(batches, why)}
    if spec.lead_max:
        keys["lead_max"] = spec.lead_max * batches // spec.batches
    return draft.with_keys(run.mode, keys)


def with_activations(draft: Draft, choices: Choices, found: Findings, say: Say) -> Draft:
    """Return the draft with 4-bit activations if its 8-bit ones would wait for the link."""
    hardware = choices.hardware(found.machine)
    nodes = choices.member_count(draft.run())
    run = with_best_activations(_packed(draft.run(), choices, found), hardware, nodes)
    plan = plan_for(_packed(run, choices, found), hardware, nodes)
    kind = pipeline_of(run).activations
    say(
        Topic.MEMBERS.detail(
            f"Activations: {kind.removeprefix('int')} bits. With {hardware.link}, {hardware.compute.name} would be busy"
            f" {plan.utilization:.0%} of the time, limited by {plan.limit}"
        )
    )
    return draft.with_keys(run.mode, {"activations": Commented(kind, f"for {hardware.link}")})


def with_packing(draft: Draft, choices: Choices, found: Findings, say: Say) -> Draft:
    """Return the draft with packed microbatches, if those are faster."""
    run = _packed(draft.run(), choices, found)
    pipeline = pipeline_of(run)
    if not pipeline.packed_samples:
        return draft
    each = counted(pipeline.samples, "sample")
    say(
        Topic.MEMBERS.detail(
            f"Microbatches: {pipeline.microbatches} per step, each packed with {each}"
        )
    )
    keys = {
        "microbatches": Commented(pipeline.microbatches, "microbatches per step"),
        "packed": Commented(True, "a microbatch's samples are joined, without padding"),
    }
    return draft.with_keys(run.mode, keys)


def _with_packable_batch(draft: Draft, choices: Choices, found: Findings) -> Draft:
    """Packed microbatches are of equal size, so a batch such as 19 needs one more sample."""

    def is_packed(option: Draft) -> bool:
        return pipeline_of(_packed(option.run(), choices, found)).samples > 1

    if choices.batch or is_packed(draft):
        return draft
    batch = draft.run().training.batch + 1
    keys = {"batch": Commented(batch, "sequences per step, a multiple of the microbatches")}
    larger = draft.with_keys("training", keys).with_keys("pipeline", {"microbatches": batch})
    return larger if is_packed(larger) else draft


def _packed(run: RunSpec, choices: Choices, found: Findings) -> RunSpec:
    """A mixture gains even if its stages must pad the rows again."""
    if not (found.attends_packed or (found.model and found.model.mixture)):
        return run
    return with_best_packing(run, choices.hardware(found.machine), choices.member_count(run))


def _has_slow_activations(run: RunSpec, choices: Choices, found: Findings) -> bool:
    hardware = choices.hardware(found.machine)
    return with_best_activations(run, hardware, choices.member_count(run)) != run
