"""Sends the pushes that the core requests."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from typing import Final

import trio
from torch import Tensor

from murmura.protocols.gossip.events import PushAnswered, PushFailed, PushModel
from murmura.protocols.gossip.messages import PushAnswer
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.swarm.calls import CALL_FAILURES, CallError
from murmura.swarm.gossip.models import Models
from murmura.swarm.tensors.wire import to_wire

log = logging.getLogger(__name__)

_FIRST_PUSH_S: Final = 20.0
"""Timeout of the first push to a peer. Later timeouts adapt to its measured push time."""
_PUSH_BYTES_PER_S: Final = 64 * 1024
"""A large push continues for as long as it keeps this rate."""
_SMALL_PUSH_BYTES: Final = 1 << 20
_MEASURED_BYTES_PER_S: Final = 100e6
"""The slowest rate at which a neighbour may check a push before it responds."""


class Sender:
    """`ask` calls a member's `gossip` service, and `feed` gives the core an event."""

    def __init__(
        self,
        run: RunSpec,
        models: Models,
        *,
        ask: Callable[..., Awaitable[PushAnswer]],
        feed: Callable[[PushAnswered | PushFailed], None],
    ) -> None:
        self._deadlines = run.deadlines
        self._models = models
        self._ask = ask
        self._feed = feed
        self._push_s: dict[PeerID, float] = {}
        """Estimated duration of a push to each peer."""

    async def push(self, effect: PushModel, part: Tensor) -> None:
        peer = effect.peer
        push = effect.push
        began_s = trio.current_time()
        try:
            verdict = await self._ask(
                peer,
                push,
                PushAnswer,
                [to_wire(part)],
                deadline_s=self._deadline_s(peer) + part.nbytes / _MEASURED_BYTES_PER_S,
                rate_min=_PUSH_BYTES_PER_S if part.nbytes > _SMALL_PUSH_BYTES else math.inf,
            )
        except CALL_FAILURES as error:
            busy = isinstance(error, CallError) and error.code == "busy"
            log.debug("push failed: peer=%s reason=%s", peer, error)
            self._feed(PushFailed(trio.current_time(), effect.call, busy))
            return
        finally:
            self._models.close_part(push.sequence)
        took_s = trio.current_time() - began_s
        self._push_s[peer] = 0.8 * self._push_s.get(peer, took_s) + 0.2 * took_s
        self._feed(PushAnswered(trio.current_time(), effect.call, verdict))

    def _deadline_s(self, peer: PeerID) -> float:
        usual_s = self._push_s.get(peer)
        wanted_s = _FIRST_PUSH_S if usual_s is None else 8 * usual_s
        return min(max(wanted_s, self._deadlines.floor_s), self._deadlines.ceiling_s)
