"""Torch-free estimate of the per-batch cost for peers that push their models to neighbours."""

from __future__ import annotations

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.run import RunSpec
from murmura.swarm.mode_info import StepLoad
from murmura.swarm.whole_model.forecast import trained_numbers


def load(run: RunSpec, nodes: int) -> StepLoad:
    """Return the cost of one batch on `nodes` nodes."""
    spec = run.settings(GossipSpec)
    model = trained_numbers(run) * DTYPE_BYTES[run.model.dtype]
    pushed = model * spec.push_share * min(spec.degree, nodes - 1) / spec.batches
    return StepLoad(samples=nodes * run.training.batch, sent_bytes=pushed, may_skip=True)
