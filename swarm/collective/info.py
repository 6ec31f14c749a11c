"""The description of the `collective` mode. Does not import torch."""

from __future__ import annotations

from typing import Final

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import RunSpec
from murmura.swarm.collective.load import best_method, load, scaling
from murmura.swarm.collective.methods import check_installed
from murmura.swarm.mode_info import EXPORT_OPTIONS, Metric, ModeInfo, NodeOptions
from murmura.swarm.units import Unit
from murmura.swarm.whole_model.forecast import forecast
from murmura.swarm.whole_model.info import check_data, check_wishes
from murmura.swarm.whole_model.own_note import own_note

MODE: Final = "collective"
OUTER: Final = "outer"
"""The checkpoint part with the whole outer state. Members fetch its fragments, `outer/0` and so on."""
OWN: Final = "own"
"""The checkpoint part with the local model. It is never sent."""


def _check_wishes(run: RunSpec, node_options: NodeOptions) -> None:
    check_wishes(run, node_options)
    check_installed(run.settings(CollectiveSpec).method)


INFO: Final = ModeInfo(
    name=MODE,
    summary="a whole model on every peer; groups periodically average their outer gradients (DiLoCo)",
    build="murmura.swarm.collective.mode:CollectiveMode",
    stepping=lambda run: "shared" if run.settings(CollectiveSpec).recipe else "parallel",
    shown=(
        *("step", "steps", "loss", "held_out_loss", "accuracy", "rounds", "rounds_missed"),
        *("last_round_seconds", "group", "bytes_per_step", "joined_early", "waiting_for"),
    ),
    measure="murmura.swarm.learner.measure:measure",
    takes_device=True,
    metrics=(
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
    check_wishes=_check_wishes,
    check_data=check_data,
    forecast=forecast,
    load=load,
    shares_work=lambda run: bool(run.settings(CollectiveSpec).recipe),
    scaling=scaling,
    best_method=best_method,
    nodes_to_start=lambda run: run.settings(CollectiveSpec).peers_to_start,
    history_files=("signed*",),
    checkpoint_parts=lambda run: (OUTER,),
    is_whole=lambda part, note: part == OWN and own_note(note).alone,
    check_start="murmura.swarm.collective.start:check_start",
    options=EXPORT_OPTIONS,
)
