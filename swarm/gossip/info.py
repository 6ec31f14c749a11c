"""Torch-free metadata of the `gossip` mode."""

from __future__ import annotations

from typing import Final

from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.run import RunSpec
from murmura.swarm.gossip.defaults import DEFAULT_TABLE
from murmura.swarm.gossip.forecast import forecast
from murmura.swarm.gossip.timing import estimate
from murmura.swarm.mode_info import EXPORT_OPTIONS, Metric, ModeInfo, UnusedSettings
from murmura.swarm.runtime.units import Unit
from murmura.swarm.whole_model.info import DEVICE_METRICS, check_data, check_node_options

MODE: Final = "gossip"
MODEL: Final = "model"
"""The one part of a peer's state."""


def _unused_settings(run: RunSpec) -> UnusedSettings:
    spec = run.settings(GossipSpec)
    if spec.neighbours != "random":
        yield "gossip", ("degree",), f'with neighbours = "{spec.neighbours}"'
    if spec.recipe:
        yield "gossip", ("own_share", "lead_max"), "with a recipe"
    if spec.screen:
        yield "gossip", ("variance_factor", "clip"), "with screen = true"
    if not spec.correct:
        yield "gossip", ("target",), "with correct = false"


INFO: Final = ModeInfo(
    name=MODE,
    summary="a whole model on every peer, averaged asynchronously with its neighbours",
    build="murmura.swarm.gossip.mode:GossipMode",
    unused_settings=_unused_settings,
    shown=(
        "step",
        "steps",
        "loss",
        "held_out_loss",
        "accuracy",
        "neighbours_live",
        "pushes_taken",
        "averages",
        "scale_median",
        "scale_max",
        "models_refused",
        "partition",
        "waiting_for",
    ),
    measure="murmura.swarm.whole_model.measure:measure",
    takes_device=True,
    takes_devices=True,
    metrics=(
        *DEVICE_METRICS,
        Metric(
            key="accuracy",
            help="Validation accuracy of this peer's model, 0 to 1.",
            unit=Unit.PERCENT,
        ),
        Metric(key="neighbours_live", help="Current neighbours."),
        Metric(key="averages", counts=True, help="Averages of this model with neighbours'."),
        Metric(key="pushes_taken", help="Pushes accepted by the current neighbours."),
        Metric(key="models_refused", help="Rejected models of the current neighbours."),
        Metric(key="rollbacks", counts=True, help="Rollbacks to the last finite model."),
        Metric(key="scale_median", help="Median variance correction over all tensors."),
        Metric(key="scale_max", help="Largest variance correction of any tensor."),
        Metric(
            key="models_held_bytes",
            help="Received models waiting to be averaged.",
            unit=Unit.BYTES,
        ),
    ),
    check_node_options=check_node_options,
    check_data=check_data,
    forecast=forecast,
    default_table=DEFAULT_TABLE,
    estimate=estimate,
    shares_work=lambda run: bool(run.settings(GossipSpec).recipe),
    nodes_to_start=lambda run: run.settings(GossipSpec).neighbours_to_start + 1,
    checkpoint_parts=lambda run: (MODEL,),
    check_start="murmura.swarm.gossip.start:check_start",
    options={
        "consensus": "write the mean of this peer's model and its neighbours' newest models",
        **EXPORT_OPTIONS,
    },
)
