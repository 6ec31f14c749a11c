"""Sends the pushes that the core requests."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, Final

import trio
from torch import Tensor

from murmura.protocols.gossip.events import PushAnswered, PushFailed, PushModel
from murmura.protocols.gossip.messages import (
    Difference,
    Push,
    PushAnswer,
    ReferenceHeld,
    ReferenceWanted,
)
from murmura.protocols.gossip.neighbourhood import Neighbourhood
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.swarm.gossip.differences import DifferenceCodec, Link
from murmura.swarm.gossip.models import Models
from murmura.swarm.runtime.calls import CALL_FAILURES, CallError
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.tensors.wire import to_wire

log = logging.getLogger(__name__)

_FIRST_PUSH_S: Final = 20.0
"""Timeout of the first push to a peer. Later timeouts adapt to its measured push time."""
_PUSH_BYTES_PER_S: Final = 8 * 1024
"""A large push continues for as long as it keeps this rate. All neighbours share the link."""
_SMALL_PUSH_BYTES: Final = 1 << 16
_MEASURED_BYTES_PER_S: Final = 100e6
"""The slowest rate at which a neighbour may check a push before it responds."""


class Sender:
    """`ask` calls a member's `gossip` service, and `feed` gives the core an event."""

    def __init__(
        self,
        run: RunSpec,
        models: Models,
        neighbourhood: Neighbourhood,
        codec: ComputeThread,
        *,
        differences: DifferenceCodec | None,
        ask: Callable[..., Awaitable[Any]],
        feed: Callable[[PushAnswered | PushFailed], None],
    ) -> None:
        self._deadlines = run.deadlines
        self._models = models
        self._neighbourhood = neighbourhood
        self._codec = codec
        self._differences = differences
        self._links: dict[tuple[PeerID, int], Link] = {}
        """By neighbour and part."""
        self._ask = ask
        self._feed = feed
        self._push_s: dict[PeerID, float] = {}
        """Estimated duration of a push to each peer."""

    async def push(self, effect: PushModel, part: Tensor) -> None:
        """Send a part from `Models.open_part`, close it, and tell the core the outcome."""
        peer = effect.peer
        push = effect.push
        try:
            verdict = await self._deliver(peer, push, part)
        except CALL_FAILURES as error:
            busy = isinstance(error, CallError) and error.code == "busy"
            log.debug("push failed: peer=%s reason=%s", peer, error)
            self._feed(PushFailed(trio.current_time(), effect.call, busy))
            return
        finally:
            self._models.close_part(push.sequence)
        self._feed(PushAnswered(trio.current_time(), effect.call, verdict))

    async def _deliver(self, peer: PeerID, push: Push, part: Tensor) -> PushAnswer:
        """Raises CALL_FAILURES."""
        if self._differences is None:
            return await self._send(peer, push, part, part.nbytes)
        held: ReferenceHeld | PushAnswer = await self._ask(
            peer,
            ReferenceWanted(push),
            (ReferenceHeld, PushAnswer),
            deadline_s=max(_FIRST_PUSH_S, self._deadline_s(peer)),
        )
        if isinstance(held, PushAnswer):
            return held
        neighbours = self._neighbourhood.current
        self._links = {key: link for key, link in self._links.items() if key[0] in neighbours}
        link = self._links.setdefault((peer, push.part), Link(self._differences))
        message, body = await self._codec.run_own(link.encode, push, part, held.name)
        message = replace(message, self_test=self._models.screen.self_test)
        if not message.base:
            self._push_s.pop(peer, None)  # it takes longer than the differences did
        try:
            return await self._send(peer, message, body, part.nbytes)
        finally:
            spool.release(body)

    async def _send(
        self, peer: PeerID, message: Push | Difference, body: Tensor, decoded_bytes: int
    ) -> PushAnswer:
        began_s = trio.current_time()
        answer: PushAnswer = await self._ask(
            peer,
            message,
            PushAnswer,
            [to_wire(body)],
            deadline_s=self._deadline_s(peer) + decoded_bytes / _MEASURED_BYTES_PER_S,
            rate_min=_PUSH_BYTES_PER_S if body.nbytes > _SMALL_PUSH_BYTES else math.inf,
        )
        took_s = trio.current_time() - began_s
        self._push_s[peer] = 0.8 * self._push_s.get(peer, took_s) + 0.2 * took_s
        return answer

    def _deadline_s(self, peer: PeerID) -> float:
        usual_s = self._push_s.get(peer)
        wanted_s = _FIRST_PUSH_S if usual_s is None else 8 * usual_s
        return min(max(wanted_s, self._deadlines.floor_s), self._deadlines.ceiling_s)
