"""Torch-free estimate of a gossip peer's memory, with the references of compressed pushes."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.gossip.topology import PEERS_MAX
from murmura.protocols.run import RunSpec
from murmura.swarm.mode_info import Forecast
from murmura.swarm.whole_model import forecast as whole_model

_IN_MEMORY_BYTES_MAX: Final = 512 << 20
_LINK_BYTES: Final = 10
"""Per parameter and neighbour: a reference in each direction, and the last push."""


def forecast(run: RunSpec) -> tuple[Forecast, ...]:
    spec = run.settings(GossipSpec)
    trained = whole_model.trained_numbers(run)
    parts = whole_model.forecast(run)
    return tuple(with_references(part, spec, trained or part.parameters) for part in parts)


def with_references(part: Forecast, spec: GossipSpec, parameters: int) -> Forecast:
    """Add the references of this many trained parameters. Of those in files, one is read at a time."""
    added = reference_bytes(spec, parameters)
    if has_reference_files(spec, parameters):
        added = 4 * parameters
    return replace(
        part,
        memory_bytes=part.memory_bytes + added,
        host_bytes=part.host_bytes and part.host_bytes + added,
        streaming_host_bytes=part.streaming_host_bytes and part.streaming_host_bytes + added,
    )


def has_reference_files(spec: GossipSpec, parameters: int) -> bool:
    return reference_bytes(spec, parameters) > _IN_MEMORY_BYTES_MAX


def reference_bytes(spec: GossipSpec, parameters: int) -> int:
    """Return the most that a peer's references take."""
    return _LINK_BYTES * parameters * spec.neighbours_among(PEERS_MAX) if spec.compresses else 0
