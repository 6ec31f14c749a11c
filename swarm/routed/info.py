"""Torch-free metadata of the `routed` mode."""

from __future__ import annotations

from typing import Final

from murmura.protocols.run import RunSpec
from murmura.swarm.mode_info import FORMAT_OPTIONS, Metric, ModeInfo, NodeOptions
from murmura.swarm.routed.stored import authors, removed_experts
from murmura.swarm.runtime.planning.tables import Commented, ModeTable
from murmura.swarm.whole_model.forecast import forecast
from murmura.swarm.whole_model.info import DEVICE_METRICS, check_data

MODE: Final = "routed"


def _check_node_options(run: RunSpec, node_options: NodeOptions) -> None:
    if node_options.stage is not None:
        raise ValueError(f"the run {run.name} has no stages: every peer has a whole model")


INFO: Final = ModeInfo(
    name=MODE,
    summary="a LoRA expert from each member, chosen per prompt",
    sends="your expert and its routing key",
    build="murmura.swarm.routed.mode:RoutedMode",
    duty="murmura.swarm.routed.holding:Holding",
    shown=("step", "steps", "loss", "held_out_loss", "own_expert", "copies", "experts"),
    measure="murmura.swarm.whole_model.measure:measure",
    takes_device=True,
    takes_devices=True,
    metrics=(
        *DEVICE_METRICS,
        Metric(key="experts", name="stored", help="Experts that this node stores."),
        Metric(key="copies", help="Connected members that have this node's newest expert."),
    ),
    check_node_options=_check_node_options,
    check_data=check_data,
    forecast=forecast,
    default_table=ModeTable(
        lambda work: {"experts_max": Commented(64, "the most that a node stores")},
        "each node trains an adapter on its own data, and a router picks one per prompt",
    ),
    result="murmura.swarm.routed.result:RoutedResult",
    authors=authors,
    access_effects=removed_experts,
    options={
        **FORMAT_OPTIONS,
        "expert": "write only this expert",
        "merge-to": "merge the experts with the nearest keys until this many are left",
    },
)
