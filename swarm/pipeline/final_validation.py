"""Measure the validation loss of a pipeline's final model.

During training, the parameters after step t are evaluated as part of step t + 1. The last step has
no successor, so each trainer evaluates it separately, with calls that need no lease.
"""

from __future__ import annotations

import itertools
import logging
import random
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.learning.validation import Validation
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run.missed_best import MissedBest
from murmura.swarm.mode import CheckpointStore
from murmura.swarm.pipeline.peer import PipelinePeer
from murmura.swarm.runtime.calls import CALL_FAILURES, Refusal

log = logging.getLogger(__name__)

_PENDING_ATTEMPTS: Final = 5
"""After this many failures the run counts as finished without the result: a stage may have left."""
_PAUSE_S: Final = 0.5
_PAUSE_MAX_S: Final = 60.0


class FinalValidation:
    def __init__(self, *, wanted: bool) -> None:
        self.due = trio.Event()
        """Set when the last step is committed."""
        self.pending = wanted
        """A result is still expected soon."""
        self.loss: float | None = None

    async def run(
        self,
        peer: PipelinePeer,
        rng: random.Random,
        checkpoints: CheckpointStore,
        is_deferred: Callable[[], bool],
        find_missed: Callable[[list[PeerID]], Awaitable[MissedBest | None]],
    ) -> None:
        """Wait for the last step, then evaluate on random routes until one succeeds."""
        if not self.pending:
            return
        await self.due.wait()
        while is_deferred():  # noqa: ASYNC110 - polls
            await trio.sleep(_PAUSE_S)
        for attempt in itertools.count(1):
            self.loss = await _evaluate(peer, rng)
            if self.loss is not None:
                checkpoints.best.record(Validation(peer.run_spec.training.steps, self.loss))
                if missed := await find_missed(_other_hosts(peer)):
                    checkpoints.best.complete(missed.validation, missed.curve)
                await checkpoints.save_best()
                self.pending = False
                return
            self.pending = attempt < _PENDING_ATTEMPTS
            await trio.sleep(min(attempt * _PAUSE_S, _PAUSE_MAX_S))


def _other_hosts(peer: PipelinePeer) -> list[PeerID]:
    stages = map(peer.ledger.view.replicas, range(pipeline_of(peer.run_spec).stages))
    return [host.peer for replicas in stages for host in replicas if host.peer != peer.me]


async def _evaluate(peer: PipelinePeer, rng: random.Random) -> float | None:
    pipeline = pipeline_of(peer.run_spec)
    stages = [peer.ledger.view.replicas(stage) for stage in range(pipeline.stages)]
    if not all(stages):
        return None
    route = [rng.choice(replicas).peer for replicas in stages]
    try:
        return await peer.shell.validation_loss(pipeline.steps, route)
    except (Refusal, *CALL_FAILURES) as error:
        log.debug("final validation failed: %s", error)
        return None
