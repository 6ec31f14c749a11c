"""Sizes a new run for its members, who together learn less from a token than one machine."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from murmura.node.commands.create.byte_model import MUON_PASSES
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.draft import Draft
from murmura.node.commands.create.findings import Findings
from murmura.node.commands.create.length import AUTOMATIC
from murmura.node.modes import info_of
from murmura.node.stored.forecast.plan import scaling_of
from murmura.protocols.learning.notes import Note, Say, Topic
from murmura.protocols.learning.recipes import PASSES_MAX
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.planning.estimates import MemberSpeed, Scaling
from murmura.swarm.runtime.planning.tables import Commented

_FACTORS: Final = (1, 1.25, 1.5, 1.75, 2, 2.5, 3, 3.5, 4, 5, 6, 8)
_ENOUGH: Final = 0.95
"""The share of one machine's result that counts as equal."""


def sized_for_members(draft: Draft, choices: Choices, found: Findings, say: Say) -> Draft:
    """Lengthen a run from scratch until it reaches one machine's loss, as far as the data allows.

    A length that the user chose stays. So does that of fine-tuning, where further passes overfit.
    """
    run = draft.run()
    members = _members(run, choices)
    if not members or found.has_weights or choices.length != AUTOMATIC:
        return draft
    wanted = next(
        (f for f in _FACTORS if f * _efficiency_at(f, run, choices, found) >= _ENOUGH), _FACTORS[-1]
    )
    data = found.data
    passes = run.training.steps * run.training.batch / data.sequences
    factor = min(wanted, max(1.0, (PASSES_MAX if found.model else MUON_PASSES) / passes))
    if wanted > factor * _FACTORS[1]:
        say(
            Topic.LENGTH.warning(
                f"to reach the loss of one machine, {members} members need {wanted:g} times its tokens."
                " That would repeat the data too often, so add text if you can"
            )
        )
    if factor * _ENOUGH < 1:
        return draft
    why = f"{factor:.3g} times the length for one machine, for {members} members"
    say(Topic.LENGTH.summary(f"The run has {why}"))
    tokens = Commented(math.ceil(factor * passes * data.tokens), why)
    return draft.with_keys("training", {"passes": None, "tokens": tokens})


def efficiency_advice(run: RunSpec, choices: Choices, found: Findings) -> Iterator[Note]:
    """Say what the expected members gain in time, and lose per token."""
    if not (members := _members(run, choices)):
        return
    hardware = choices.hardware(found.machine)
    forecast = scaling_of(run, hardware, members)
    assumed = "" if choices.upload else " (assumed)"
    group = f"{members} {hardware.compute.name} with {hardware.link}{assumed}"
    if round(forecast.speedup, 1) <= 1:
        yield Topic.MEMBERS.summary(f"Members: {group} would be no faster than one")
        return
    waiting = members - forecast.active_nodes
    yield (
        Topic.MEMBERS.summary(
            f"Members: {group} would reach the same loss {forecast.speedup:.1f} times"
            f" as fast as one. A token teaches them about"
            f" {_efficiency(forecast, hardware.speed(run)):.0%} of what it teaches one machine"
            + (f". The group is full, so {waiting} would wait for a seat" if waiting else "")
        )
    )


def _members(run: RunSpec, choices: Choices) -> int:
    """Return the stated number of members that divide the run's work, or 0."""
    info = info_of(run.mode)
    members = choices.expect or choices.members
    return members if members > 1 and info.shares_work(run) else 0


def _efficiency_at(factor: float, run: RunSpec, choices: Choices, found: Findings) -> float:
    """Forecast the run at a multiple of its length, with the method that it would get."""
    steps = math.ceil(factor * run.training.steps)
    longer = replace(run, training=replace(run.training, steps=steps, tokens=0, passes=0.0))
    info = info_of(run.mode)
    members = _members(run, choices)
    hardware = choices.hardware(found.machine)
    speed = hardware.speed(run)
    if choices.upload and info.best_method:
        return _efficiency(info.best_method(longer, members, speed).forecast, speed)
    return _efficiency(scaling_of(longer, hardware, members), speed)


def _efficiency(forecast: Scaling, speed: MemberSpeed) -> float:
    return min(1.0, forecast.speedup / (forecast.samples_per_second * speed.sample_s))
