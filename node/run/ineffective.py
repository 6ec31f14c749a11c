"""Settings that a run accepts, but that have no effect together with its other settings.

They are warnings, not errors, because stored runs and their IDs must stay valid.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import TypeAlias

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.pipeline.settings import PipelineSpec
from murmura.protocols.run import RunSpec
from murmura.protocols.run.optimizer import ScheduleSpec
from murmura.protocols.schema import default_of

_Unused: TypeAlias = Iterator[tuple[str, tuple[str, ...], str]]
"""A table, some of its keys, and the circumstance in which they are not used."""


def ineffective_settings(run: RunSpec) -> list[str]:
    """Return a warning for each setting that differs from its default and is not used."""
    return [
        f"{table}.{item.name} has no effect {when}"
        for table, keys, when in _unused(run)
        for values in [run.table if table == run.mode else getattr(run, table)]
        for item in dataclasses.fields(values)
        if item.name in keys and getattr(values, item.name) != default_of(item)
    ]


def _unused(run: RunSpec) -> _Unused:
    if run.optimizer.schedule != "wsd":
        yield "optimizer", ("decay_share",), 'without schedule = "wsd"'
    if not run.security.verify:
        yield "security", ("validators", "probation"), "without verify = true"
    if getattr(run.data, "partition", "") == "iid":
        yield "data", ("alpha",), 'without partition = "dirichlet"'
    match run.table:
        case CollectiveSpec():
            yield from _in_collective(run, run.table)
        case GossipSpec():
            yield from _in_gossip(run.table)
        case MoeSpec():
            yield from _in_moe(run.table)
        case PipelineSpec(stages=1):
            yield "pipeline", ("activations",), "with one stage"


def _in_collective(run: RunSpec, spec: CollectiveSpec) -> _Unused:
    with_method = f'with method = "{spec.method}"'
    if spec.method in ("lion", "one_byte"):
        yield "collective", ("codec", "aggregate", "outer_rate", "outer_momentum"), with_method
    if spec.is_zeroth_order:
        schedule = {item.name for item in dataclasses.fields(ScheduleSpec)} - {"clip_norm"}
        keys = (item.name for item in dataclasses.fields(run.optimizer))
        yield "optimizer", tuple(key for key in keys if key not in schedule), with_method
        yield "data", ("fedprox",), with_method
    if not spec.tau_max:
        yield "collective", ("mixing",), "without overlap_steps"
    if spec.fragments == 1:
        yield "collective", ("order",), "with one fragment"


def _in_gossip(spec: GossipSpec) -> _Unused:
    if spec.neighbours != "random":
        yield "gossip", ("degree",), f'with neighbours = "{spec.neighbours}"'
    if not spec.correct:
        yield "gossip", ("target",), "with correct = false"


def _in_moe(spec: MoeSpec) -> _Unused:
    if spec.router != "compete":
        keys = ("compete_share", "compete_challengers", "compete_weight")
        yield "moe", keys, 'without router = "compete"'
    if spec.router == "x-moe":
        yield "moe", ("scores",), 'with router = "x-moe"'
    if not spec.replicas and spec.popular == 1:
        yield "moe", ("replicas_average_s",), "with replicas = 0 and popular = 1"
