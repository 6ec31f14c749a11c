"""Placement and checkpoint spacing for stages of unequal size. Does not import torch."""

from __future__ import annotations

import random

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.settings import PipelineSpec, pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.models import footprint
from murmura.swarm.inputs.models.cut import even_layers
from murmura.swarm.pipeline.transfer.shapes import stage_cut


def placement_of(
    run: RunSpec, wanted: int | None, fitting: tuple[int, ...], rng: random.Random
) -> tuple[int | None, tuple[int, ...]]:
    """Return the `stage` and `fits` with which a node joins.

    Args:
      fitting: The stages that it can hold, largest first; empty if unknown.
    """
    pipeline = pipeline_of(run)
    is_limited = 0 < len(fitting) < pipeline.stages
    if not pipeline.layers and run.settings(PipelineSpec).spares:
        return wanted, fitting if is_limited else ()
    if not pipeline.layers:  # the leader may be of a release that refuses `fits`
        return rng.choice(fitting) if wanted is None and is_limited else wanted, ()
    # A large machine prefers large stages, to leave the small ones to small machines.
    is_sized = pipeline.layers != even_layers(pipeline.model, pipeline.stages)
    return wanted, fitting if is_limited or is_sized else ()


def wanted_stage(
    run: RunSpec, me: PeerID, chosen: int | None, fitting: tuple[int, ...]
) -> int | None:
    """Return the stage that a recut has sized for this node, or else its operator's choice."""
    if not run.recut_hosts:
        return chosen
    stage = next((s for s, hosts in enumerate(run.recut_hosts) if me in hosts), chosen)
    return stage if stage in fitting else None


def founding_stage(run: RunSpec) -> int:
    """Return the stage of a founder without a preference.

    Of a Hub model it takes a middle one, which has no embedding to download.
    """
    is_download = run.model.published is not None and run.start is None
    return 1 if is_download and pipeline_of(run).stages > 2 else 0


def checkpoint_bytes(run: RunSpec) -> int:
    """Estimate the largest stage's checkpoint. All stages space theirs by it, so they write the same steps."""
    model = run.model.transformer
    if model is None:
        return 1  # unknown, but equal for all stages
    cuts = (stage_cut(run, stage) for stage in range(pipeline_of(run).stages))
    vector = (
        max(footprint.trained_parameters(model, cut) for cut in cuts) * DTYPE_BYTES[model.dtype]
    )
    return int((1 + footprint.optimizer_vectors(run.optimizer)) * vector)
