"""The description of the `collective` mode. Does not import torch."""

from __future__ import annotations

import dataclasses
from typing import Final

from murmura.protocols.collective.recipe import ROUNDS_MIN
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import RunSpec
from murmura.protocols.run.optimizer import ScheduleSpec
from murmura.swarm.collective.defaults import DEFAULT_TABLE
from murmura.swarm.collective.methods import check_installed
from murmura.swarm.collective.replica import OUTER, OWN
from murmura.swarm.collective.timing import best_method, estimate
from murmura.swarm.mode_info import EXPORT_OPTIONS, Metric, ModeInfo, NodeOptions, UnusedSettings
from murmura.swarm.runtime.hosting.device_names import device_names
from murmura.swarm.runtime.units import Unit
from murmura.swarm.whole_model.forecast import forecast
from murmura.swarm.whole_model.info import DEVICE_METRICS, check_data, check_node_options
from murmura.swarm.whole_model.own_note import own_note

MODE: Final = "collective"


def _check_node_options(run: RunSpec, node_options: NodeOptions) -> None:
    check_node_options(run, node_options)
    if run.has_lean_experts and len(device_names(node_options.device)) > 1:
        raise ValueError(
            f"the run {run.name} has 16-bit experts, which a node trains on one device, not on"
            f" {node_options.device}"
        )
    check_installed(run.settings(CollectiveSpec).method)


def _unused_settings(run: RunSpec) -> UnusedSettings:
    spec = run.settings(CollectiveSpec)
    with_method = f'with method = "{spec.method}"'
    if spec.traits.unused_keys:
        yield "collective", spec.traits.unused_keys, with_method
    if not spec.traits.needs_gradients:
        schedule = {item.name for item in dataclasses.fields(ScheduleSpec)} - {"clip_norm"}
        keys = (item.name for item in dataclasses.fields(run.optimizer))
        yield "optimizer", tuple(key for key in keys if key not in schedule), with_method
        yield "data", ("fedprox",), with_method
    if run.optimizer.kind == "muon" and not run.has_lean_experts:
        yield "optimizer", ("expert_momentum",), "without expert_bits = 16"
    if run.security.verify:
        yield "collective", ("resume_exchanges",), "with verify = true"
    if not spec.tau_max:
        yield "collective", ("mixing",), "without overlap_steps"
    if spec.fragments == 1:
        yield "collective", ("order",), "with one fragment"


INFO: Final = ModeInfo(
    name=MODE,
    summary="a whole model on every peer; groups periodically average their outer gradients (DiLoCo)",
    build="murmura.swarm.collective.mode:CollectiveMode",
    unused_settings=_unused_settings,
    same_lineage="murmura.swarm.collective.same_lineage:same_lineage",
    stepping=lambda run: "shared" if run.settings(CollectiveSpec).recipe else "parallel",
    shown=(
        "step",
        "steps",
        "loss",
        "held_out_loss",
        "accuracy",
        "rounds",
        "rounds_missed",
        "last_round_seconds",
        "group",
        "bytes_per_step",
        "joined_early",
        "waiting_for",
    ),
    measure="murmura.swarm.whole_model.measure:measure",
    takes_device=True,
    takes_devices=True,
    metrics=(
        *DEVICE_METRICS,
        Metric(
            key="accuracy",
            help="Validation accuracy of the model that `murmura export` writes, 0 to 1.",
            unit=Unit.PERCENT,
        ),
        Metric(key="rounds", counts=True, help="Successful rounds, over all fragments."),
        Metric(key="rounds_missed", counts=True, help="Missed rounds, over all fragments."),
        Metric(key="rounds_rejected", counts=True, help="Rounds whose mean was rejected."),
        Metric(key="group", help="Peers in the last round."),
        Metric(key="joined_early", counts=True, help="Rounds joined before all local steps."),
        Metric(key="adoptions", counts=True, help="Outer states adopted from members."),
        Metric(
            key="repairs", counts=True, help="Outer states replaced because their bits differed."
        ),
        Metric(key="rollbacks", counts=True, help="Rollbacks to the outer parameters."),
        Metric(
            key="last_round_seconds",
            help="Time since the last successful round.",
            unit=Unit.SECONDS,
        ),
    ),
    check_node_options=_check_node_options,
    check_data=check_data,
    forecast=forecast,
    default_table=DEFAULT_TABLE,
    prepare_failover=lambda run: ({}, "even if all are in reserve; working members never wait"),
    estimate=estimate,
    shares_work=lambda run: bool(run.settings(CollectiveSpec).recipe),
    best_method=best_method,
    nodes_to_start=lambda run: run.settings(CollectiveSpec).peers_to_start,
    round_steps_max=lambda run: max(
        run.settings(CollectiveSpec).local_steps, run.training.steps // ROUNDS_MIN
    ),
    history_files=("signed*",),
    checkpoint_parts=lambda run: (OUTER,),
    is_whole=lambda part, note: part == OWN and own_note(note).alone,
    check_start="murmura.swarm.collective.start:check_start",
    options=EXPORT_OPTIONS,
)
