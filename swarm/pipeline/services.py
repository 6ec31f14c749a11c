"""The network services of a pipeline peer."""

from __future__ import annotations

import dataclasses
import random
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from murmura.protocols.frames import DTYPE_BYTES, Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.protocols.wire.ports import Host, Signer, VerifySignature
from murmura.swarm.pipeline.announcing import Announcements
from murmura.swarm.pipeline.peer import PipelinePeer
from murmura.swarm.pipeline.recovery.merging import HistoryEndsError
from murmura.swarm.pipeline.recovery.restarting import RestartOptions
from murmura.swarm.pipeline.reduction.all_reduce import REDUCE, REDUCE_CHUNK, WHOLE_PART_BYTES_MAX
from murmura.swarm.pipeline.stage.hooks import PeerHooks
from murmura.swarm.pipeline.transfer.rpcs import LEDGER, PROGRESS, PUSH, RESTART, STAGE
from murmura.swarm.runtime.calls import Guard
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.initial import InitialState
from murmura.swarm.runtime.state.rpcs import START, STATE

JOINED_MICROBATCHES: Final = 4
"""The limit on queued microbatches that are batched together. More would delay the first one too long."""
SHORT_HEADER_BYTES: Final = 64 * 1024
"""The header limit for calls, and for all messages from non-members."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerOptions:
    """The user's choices for this node's role."""

    founder: bool = False
    """Create the run instead of joining it."""
    observer: bool = False
    """Host nothing; only train."""
    stage: int | None = None
    """The preferred stage. None leaves the choice to the leader."""
    initial: InitialState | None = None
    """The initial state of a run that starts from another run's checkpoint."""
    restart: RestartOptions | None = None
    """This node's stored state of the run."""
    given_up: HistoryEndsError | None = None
    """The history that this node has abandoned."""
    in_flight: int = 4
    """The initial number of concurrent microbatches of this node's trainer."""
    fits: tuple[int, ...] = ()
    """The stages that this node can hold, the preferred one first; empty for any."""
    flops: float = 0.0
    """This node's benchmark result, if the leader may choose its stage by speed."""
    insists: bool = False
    """Host `stage` even where other nodes would be spares."""
    folder: Path | None = None
    """For large temporary files; with None they stay in memory."""


@asynccontextmanager
async def open_peer(
    run: RunSpec,
    host: Host,
    guard: Guard,
    resources: Resources,
    options: PeerOptions,
    *,
    signer: Signer,
    verify: VerifySignature,
    rng: random.Random,
    hooks: PeerHooks,
) -> AsyncIterator[PipelinePeer]:
    """Create a peer and run it until the block ends. Open its endpoints (`wire_of`) inside the block."""
    async with trio.open_nursery() as nursery:
        peer = PipelinePeer(
            run,
            host.peer_id,
            resources.caller,
            guard,
            resources.compute,
            resources.codec,
            sign=signer.sign,
            verify=verify,
            rng=rng,
            hooks=hooks,
            founder=options.founder,
            observer=options.observer,
            stage=options.stage,
            in_flight=options.in_flight,
            restart=options.restart,
            initial=options.initial,
            given_up=options.given_up,
            fits=options.fits,
            flops=options.flops,
            insists=options.insists,
            folder=options.folder,
        )
        guard.allow_body(limits_of(run).body_bytes_max)
        guard.counts_on = peer.counts_on
        try:
            await nursery.start(peer.run)
            announcements = Announcements(host, run.phase_id, guard, heard=peer.announcement_heard)
            peer.on_announcement = announcements.spread
            nursery.start_soon(announcements.run)
            yield peer
        finally:
            nursery.cancel_scope.cancel()


def wire_of(peer: PipelinePeer) -> Mapping[str, Endpoint]:
    """Return the services that this peer answers.

    Frames are bounded: only stage calls carry tensors, and only known peers may send long headers (records).
    """
    limits = limits_of(peer.run_spec)
    work = dataclasses.replace(limits, header_bytes_max=SHORT_HEADER_BYTES)

    def of_ledger(sender: PeerID) -> Limits:
        known = peer.knows(sender)
        return _no_tensors(limits.header_bytes_max if known else SHORT_HEADER_BYTES)

    return (
        LEDGER.serve(peer.answer_ledger, limits_for=of_ledger, ended=peer.hung_up)
        | RESTART.serve(peer.answer_restart, limits_for=of_ledger)
        | STAGE.serve(peer.answer_stage, limits_for=lambda sender: work)
        | PUSH.serve(peer.answer_push, limits_for=lambda sender: work)
        | REDUCE.serve(peer.reduction.answer)
        | REDUCE_CHUNK.serve(peer.reduction.answer_chunk)
        | PROGRESS.serve(peer.progress.answer)
        | STATE.serve(peer.answer_state)
        | START.serve(peer.answer_start)
    )


def _no_tensors(header_bytes_max: int) -> Limits:
    return Limits(header_bytes_max=header_bytes_max, body_bytes_max=0, tensors_max=0)


def limits_of(run: RunSpec) -> Limits:
    """Return the frame limits of a run: two activations of a microbatch, or a part of a stage's gradient."""
    pipeline = pipeline_of(run)
    model = pipeline.model
    activation = pipeline.sequences * pipeline.length_max * model.width * DTYPE_BYTES[model.dtype]
    return Limits(
        header_bytes_max=4 * 1024 * 1024,
        body_bytes_max=max(2 * activation + (1 << 20), WHOLE_PART_BYTES_MAX),
        tensors_max=4,
    )
