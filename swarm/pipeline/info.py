"""The metadata of the `pipeline` mode. Does not import torch."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.settings import PipelineSpec, pipeline_of
from murmura.protocols.run import RunSpec
from murmura.protocols.status.pipeline import HandoverStatus, PipelineSection
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.mode_info import EXPORT_OPTIONS, Metric, ModeInfo, NodeOptions, UnusedSettings
from murmura.swarm.pipeline.planning.defaults import DEFAULT_TABLE, prepare_failover
from murmura.swarm.pipeline.planning.estimating import estimate
from murmura.swarm.pipeline.planning.forecast import forecast
from murmura.swarm.pipeline.planning.timing import stage_costs
from murmura.swarm.pipeline.recovery.journal import stored_record
from murmura.swarm.pipeline.recovery.stored_evidence import judged, read_evidence
from murmura.swarm.runtime.units import Unit

MODE: Final = "pipeline"


def check_node_options(run: RunSpec, node_options: NodeOptions) -> None:
    """Reject a requested stage that the run does not have."""
    stages = pipeline_of(run).stages
    if node_options.stage is not None and node_options.stage >= stages and not run.recut_hosts:
        raise ValueError(
            f"stage must be 0 to {stages - 1}, not {node_options.stage}: the run {run.name} has {stages} stages"
        )


def check_data(run: RunSpec, path: str) -> str:
    """Read the run's text as a node that trains would."""
    from murmura.swarm.inputs.kinds.opening import open_text  # loads numpy
    from murmura.swarm.pipeline.trainer.data import microbatches_over

    text = open_text(run, path=path)
    microbatches_over(text, run, path)
    model_kind(run.model).check_splits()
    sha256 = pipeline_of(run).data.sha256
    unit = "tokens" if run.model.has_tokenizer else "bytes"
    if run.data.is_streamed:
        unit = f"validation {unit}"
    return f"{len(text.tokens)} {unit}, hash {sha256[:8]} matches the run"


def last_members(folder: Path) -> frozenset[PeerID]:
    """Return the members of the journal's last record, or an empty set if the journal is unreadable."""
    record = stored_record(folder)
    return (
        frozenset(member.peer for member in record.members) if record is not None else frozenset()
    )


def checkpoint_parts(run: RunSpec) -> tuple[str, ...]:
    """Return the part names of all stages."""
    return tuple(f"stage/{stage}" for stage in range(pipeline_of(run).stages))


def waits_for(section: PipelineSection) -> str:
    """Describe what a draining member is waiting for."""
    if not section.get("member"):
        return ""
    stage = section.get("stage")
    if copies := section.get("copies"):
        if remaining := copies.get("only_here"):
            return f"handing over what no other member has: {'; '.join(remaining)}"
        if handover := copies.get("handover"):
            return _handover_text(handover, stage)
        is_only_host = stage is not None and section["members_by_stage"][stage] == 1
        if is_only_host:
            return "; ".join((f"handing over stage {stage}", *section.get("problems", ())))
    if section.get("asked_to_stay"):
        return f"this is the last replica of stage {stage}, and the run cannot continue without it: waiting for another node to fetch it"
    reason = section.get("waiting_for")
    return "waiting for the members to release this node" + (
        f"; they are waiting for {reason}" if reason else ""
    )


def _handover_text(handover: HandoverStatus, stage: int | None) -> str:
    sent, total = handover["sent_bytes"], handover["total_bytes"]
    if handover["needs_weights"] and sent == total:
        return "handing over this stage's weights of the base model, which no other member has"
    return f"handing over stage {stage}: {sent / 1e6:.1f} of {total / 1e6:.1f} MB"


def nodes_to_start(run: RunSpec) -> int:
    """Return the number of nodes needed to start: one per required replica of each stage."""
    pipeline = pipeline_of(run)
    return pipeline.stages * pipeline.replicas_to_start


def _unused_settings(run: RunSpec) -> UnusedSettings:
    spec = pipeline_of(run)
    if spec.stages == 1:
        yield "pipeline", ("activations",), "with one stage"
    if not spec.copies:
        yield "pipeline", ("audits",), "without copies"
    if not (run.settings(PipelineSpec).spares and run.model.lora):
        yield "pipeline", ("auto_recut",), "without spares and adapters"


def _per_stage(column: str, text: str) -> Metric:
    name = f"stage_{column.replace('share', 'ratio')}"
    return Metric(key="stages", column=column, name=name, label=("stage", ""), help=text)


INFO: Final = ModeInfo(
    name=MODE,
    summary="a model split into replicated stages; all peers share every optimizer step (SWARM)",
    sends="training batches, activations, gradients and weights",
    build="murmura.swarm.pipeline.mode:PipelineMode",
    unused_settings=_unused_settings,
    stepping=lambda run: "shared",
    shown=(
        "stage",
        "step",
        "steps",
        "loss",
        "held_out_loss",
        "tokens_per_second",
        "members_by_stage",
        "waiting_for",
        "data_problem",
        "journal_problem",
    ),
    takes_device=True,
    node_per_device=True,
    measure="murmura.swarm.pipeline.planning.measure:measure",
    metrics=(
        Metric(key="tokens_per_second", help="Training throughput of the whole run."),
        Metric(
            key="members_by_stage",
            name="stage_members",
            label=("stage", ""),
            help="Replicas of a stage; training waits at 0.",
        ),
        _per_stage("layers", "Layers in a stage."),
        _per_stage("copies", "Members besides its hosts that have a stage's newest copy."),
        _per_stage("busy_share", "Share of a step in which a stage's hosts compute."),
        _per_stage("link_share", "Share of a step in which a stage's busiest link uploads."),
        Metric(key="leading", help="1 while this node leads the run."),
        Metric(key="microbatches_in_flight", help="Microbatches in flight at this node's trainer."),
        Metric(key="microbatches_counted", counts=True, help="Microbatches counted here."),
        Metric(key="calls_served", counts=True, help="Trainer calls served."),
        Metric(key="calls_refused", counts=True, help="Trainer calls refused."),
        Metric(
            key="microbatches_per_second_alone",
            help="Measured capacity of this node at its stage.",
        ),
        Metric(key="queue", name="queue_tasks", help="Tasks queued for the compute thread."),
        Metric(
            key="compute_busy_seconds",
            counts=True,
            help="Busy time of the compute thread.",
            unit=Unit.SECONDS,
        ),
        Metric(
            key="tensors_held_bytes",
            help="Activations held for microbatches in flight.",
            unit=Unit.BYTES,
        ),
        Metric(key="expulsions", counts=True, help="Evictions of this node from the run."),
        Metric(
            key="members_found_false",
            counts=True,
            help="Members that this node, as the leader, evicted for wrong results.",
        ),
        Metric(key="audits_passed", counts=True, help="Audits by this node that a host passed."),
        Metric(key="audits_failed", counts=True, help="Audits by this node that a host failed."),
        Metric(
            key="copy_sent_bytes",
            counts=True,
            help="Copies of stages sent to other members.",
            unit=Unit.BYTES,
        ),
        Metric(
            key="state_fetched_bytes",
            counts=True,
            help="State fetched from other members.",
            unit=Unit.BYTES,
        ),
    ),
    check_node_options=check_node_options,
    check_data=check_data,
    forecast=forecast,
    prepare_failover=prepare_failover,
    default_table=DEFAULT_TABLE,
    estimate=estimate,
    part_costs=stage_costs,
    nodes_to_start=nodes_to_start,
    stages=lambda run: pipeline_of(run).stages,
    weights_sha256=lambda run: run.settings(PipelineSpec).weights_sha256,
    last_members=last_members,
    disputed_after=lambda folder, run: read_evidence(folder, run).disputed_after,
    set_aside_faulty=judged,
    waits_for=waits_for,
    history_files=("records.*", "vote.*", "audits.*"),
    checkpoint_parts=checkpoint_parts,
    check_start="murmura.swarm.pipeline.stage.start:check_start",
    check_export="murmura.swarm.results.export.single_file:check_stages",
    options=EXPORT_OPTIONS,
)
