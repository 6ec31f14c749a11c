"""Torch-free metadata of the `moe` mode."""

from __future__ import annotations

from typing import Final

from murmura.moe.planning.defaults import DEFAULT_TABLE, prepare_failover
from murmura.moe.planning.final_record import final_records
from murmura.moe.planning.forecast import forecast, node_forecast
from murmura.moe.planning.timing import estimate, sample_rate
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import RunSpec
from murmura.protocols.run.data import TextSpec
from murmura.protocols.shown import counted
from murmura.protocols.status.moe import MoeSection
from murmura.swarm.mode_info import FORMAT_OPTIONS, Metric, ModeInfo, NodeOptions, UnusedSettings
from murmura.swarm.runtime.units import Unit

MODE: Final = "moe"
EXPERT_PREFIX: Final = "expert/"
"""Prefix of the experts' part names."""
TRUNK: Final = "trunk"
"""Part name of a trainer's own state: everything except the experts."""
_BYTE_MODEL_KEYS: Final = ("k_min", "scores", "noise", "balance", "expert_steps", "popular")


def checkpoint_parts(run: RunSpec) -> tuple[str, ...]:
    """Return the parts of a full checkpoint: one trunk and every expert."""
    if (model := run.model.layered) is None:
        return ()
    uids = run.settings(MoeSpec).uids(model.layers)
    return (TRUNK, *(f"{EXPERT_PREFIX}{uid}" for uid in uids))


def check_node_options(run: RunSpec, node_options: NodeOptions) -> None:
    """Reject options that do not apply to the moe mode."""
    if node_options.stage is not None:
        raise ValueError(f"the run {run.name} has no stages: its nodes host experts")


def check_data(run: RunSpec, path: str) -> str:
    """Read the run's text as a trainer would."""
    from murmura.swarm.inputs.kinds.opening import open_text  # loads numpy

    text = open_text(run, path=path)
    if run.model.has_tokenizer or not run.data.is_legacy:
        return f"{run.data.kind}, which matches the run"
    sha256 = run.data.require(TextSpec).sha256
    return f"{len(text.tokens)} bytes, hash {sha256[:8]} matches the run"


def waits_for(section: MoeSection) -> str:
    """Describe what a draining node waits for."""
    hosted = section.get("experts_hosted")
    fate = "stored" if section.get("peers") == 1 else "handed over"
    return f"{counted(hosted, 'expert')} still to be {fate}" if hosted else ""


def _percentiles(what: str, text: str) -> tuple[Metric, ...]:
    return tuple(
        Metric(
            key=f"{what}_p{percent}_ms",
            name=f"{what}_seconds",
            unit=Unit.MILLISECONDS,
            label=("percentile", str(percent)),
            help=text,
        )
        for percent in (50, 95)
    )


def _unused_settings(run: RunSpec) -> UnusedSettings:
    spec = run.settings(MoeSpec)
    if run.model.has_tokenizer:
        yield "moe", _BYTE_MODEL_KEYS, "with a Hugging Face model"
    else:
        yield "moe", ("activations", "microbatches", "keep_activations"), "with the byte model"
    if spec.recipe:
        yield "moe", ("average_share",), "with a recipe"
    if spec.router != "compete":
        keys = ("compete_share", "compete_challengers", "compete_weight")
        yield "moe", keys, 'without router = "compete"'
    if spec.router == "x-moe":
        yield "moe", ("scores",), 'with router = "x-moe"'
    if not spec.replicas and spec.popular == 1:
        yield "moe", ("replicas_average_s",), "with replicas = 0 and popular = 1"


INFO: Final = ModeInfo(
    name=MODE,
    summary="feed-forward layers are mixtures of experts distributed over the nodes",
    sends="activations, gradients and weights",
    build="murmura.moe.mode:MoeMode",
    unused_settings=_unused_settings,
    shown=(
        "step",
        "steps",
        "loss",
        "held_out_loss",
        "experts_alive",
        "experts",
        "experts_hosted",
        "parameters",
        "parameters_in_memory",
        "experts_adopted",
        "experts_lost",
        "steps_failed",
        "staleness",
        "search_p50_ms",
        "search_p95_ms",
        "call_p50_ms",
        "call_p95_ms",
        "waiting_for",
    ),
    takes_device=True,
    measure="murmura.moe.trunk.measure:measure",
    metrics=(
        Metric(key="experts", help="Experts of the run."),
        Metric(key="experts_alive", help="Experts with a known host."),
        Metric(key="experts_hosted", help="Experts on this node."),
        Metric(key="experts_room", help="Experts that this node has room for."),
        Metric(key="parameters", help="Parameters of the whole model."),
        Metric(
            key="parameters_in_memory",
            help="Those of the trunk, experts and snapshots in this node's memory.",
        ),
        Metric(key="experts_created", counts=True, help="Experts initialized on this node."),
        Metric(key="experts_adopted", counts=True, help="Experts taken from a dead host."),
        Metric(
            key="experts_lost",
            counts=True,
            help="Experts reinitialized because no snapshot survived.",
        ),
        Metric(
            key="experts_given_up", counts=True, help="Experts yielded to a host with precedence."
        ),
        Metric(key="experts_handed_over", counts=True, help="Experts given to another host."),
        Metric(key="experts_taken_over", counts=True, help="Experts received from another host."),
        Metric(
            key="experts_taken_back",
            counts=True,
            help="Own experts restored from disk after a restart.",
        ),
        Metric(key="snapshots_kept", help="Snapshots of others' experts kept here."),
        Metric(key="snapshots_kept_bytes", help="Their size.", unit=Unit.BYTES),
        Metric(
            key="answers_looked_at",
            counts=True,
            help="Checks of experts' outputs and gradients.",
        ),
        Metric(
            key="hosts_found_false", counts=True, help="Hosts whose experts returned wrong results."
        ),
        Metric(key="steps_failed", counts=True, help="Abandoned batches."),
        Metric(
            key="experts_missing",
            counts=True,
            help="Expert responses missing from completed batches.",
        ),
        Metric(
            key="gradients_missing", counts=True, help="Gradients that an expert did not accept."
        ),
        Metric(key="calls", counts=True, help="Expert calls."),
        Metric(key="calls_absent", counts=True, help="Unanswered expert calls."),
        Metric(key="calls_hedged", counts=True, help="Hedged expert calls."),
        *_percentiles("call", "Latency of an expert call."),
        *_percentiles("search", "Time of a beam search for experts."),
        Metric(
            key="staleness", help="Mean expert steps between a batch's forward and backward passes."
        ),
        Metric(key="stale_refused", counts=True, help="Gradients refused as too old."),
        Metric(key="averages", counts=True, help="Averages of the trunk with other trainers'."),
    ),
    check_node_options=check_node_options,
    check_data=check_data,
    waits_for=waits_for,
    checkpoint_parts=checkpoint_parts,
    final_records=final_records,
    forecast=forecast,
    node_forecast=node_forecast,
    prepare_failover=prepare_failover,
    default_table=DEFAULT_TABLE,
    estimate=estimate,
    sample_rate=sample_rate,
    part_costs=lambda run: (1.0,),
    nodes_to_start=lambda run: run.settings(MoeSpec).nodes_to_start,
    check_start="murmura.moe.storage.start:check_start",
    build_exported="murmura.moe.trunk.whole:build_exported",
    stored_model="murmura.moe.result.stored:stored_model",
    name_in_model="murmura.moe.trunk.model:name_in_model",
    assemble_parts="murmura.moe.result.stored:assemble_parts",
    options={
        "dtype": FORMAT_OPTIONS["dtype"],
        "checkpoint": "also store a complete checkpoint with optimizer state on this node, from which another run can start",
    },
)
