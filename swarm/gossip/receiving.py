"""Checks the pushes of neighbours, and answers them with the core's verdict."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import trio
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import Limits, TensorSpec
from murmura.protocols.gossip.events import AnswerPush, ModelArrived
from murmura.protocols.gossip.gossip import Gossip
from murmura.protocols.gossip.messages import (
    UNTESTED,
    Difference,
    Push,
    PushAnswer,
    ReferenceHeld,
    ReferenceWanted,
    SelfTest,
)
from murmura.protocols.ids import PeerID
from murmura.swarm.gossip.differences import DifferenceCodec, Reference
from murmura.swarm.gossip.models import Models, Received
from murmura.swarm.runtime.calls import Incoming, Refusal
from murmura.swarm.runtime.calls.endpoints import HEADER_BYTES
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.tensors.wire import from_wire


class Receiver:
    """`handles` yields unused keys of `Models.received`, and `feed` gives the core an event."""

    def __init__(
        self,
        core: Gossip,
        models: Models,
        codec: ComputeThread,
        *,
        differences: DifferenceCodec | None,
        handles: Iterator[int],
        feed: Callable[[ModelArrived], None],
    ) -> None:
        self._core = core
        self._models = models
        self._codec = codec
        self._differences = differences
        self._references: dict[tuple[PeerID, int], Reference] = {}
        """By neighbour and part. A model that waits to be averaged shares its memory."""
        self._handles = handles
        self._feed = feed
        self._answers: dict[int, trio.Event] = {}
        self._verdicts: dict[int, PushAnswer] = {}
        largest = max(part.elements for part in models.parts)
        body = largest * models.learner.flat.element_size()
        if differences is not None:
            body = differences.body_bytes_max(largest)
        self.limits = Limits(header_bytes_max=HEADER_BYTES, body_bytes_max=body, tensors_max=1)

    def answer(self, effect: AnswerPush) -> None:
        """Let `take` return the core's verdict."""
        self._verdicts[effect.handle] = effect.answer
        self._answers[effect.handle].set()

    async def take(
        self, incoming: Incoming, message: Push | ReferenceWanted | Difference
    ) -> PushAnswer | ReferenceHeld:
        """Answer one message of a push. Raises RemoteProtocolError and Refusal."""
        peer = incoming.peer
        if self._core.starting:
            raise Refusal("busy", "this peer is still looking for its first model", 1.0)
        if isinstance(message, Push):
            return await self._judge(peer, message, self._exact_part(incoming, message.part))
        if self._differences is None:
            raise RemoteProtocolError("this run does not compress its pushes")
        push = message.push
        if push.part >= len(self._models.parts):
            raise RemoteProtocolError("a push of a part that the model does not have")
        if not self._core.takes_from(peer):
            return await self._judge(peer, push, None)
        if isinstance(message, ReferenceWanted):
            return ReferenceHeld(self._references.get((peer, push.part), Reference()).name)
        return await self._take_difference(incoming, message, self._differences)

    def _exact_part(self, incoming: Incoming, part: int) -> Tensor | None:
        """Return the body, or None unless it has the part's shape and dtype."""
        if part >= len(self._models.parts) or not incoming.tensors:
            return None
        dtype = str(self._models.learner.flat.dtype).removeprefix("torch.")
        wire = incoming.tensors[0]
        is_right = wire.spec == TensorSpec(dtype, (self._models.parts[part].elements,))
        return from_wire(wire) if is_right else None

    async def _take_difference(
        self, incoming: Incoming, message: Difference, differences: DifferenceCodec
    ) -> PushAnswer:
        push = message.push
        key = incoming.peer, push.part
        base = self._references.get(key, Reference()) if message.base else Reference()
        if base.name != message.base:
            raise Refusal("busy", "this peer no longer holds that reference", 1.0)
        elements = self._models.parts[push.part].elements
        vector = await self._codec.run(
            differences.decode_untrusted, incoming.tensors, base.vector, elements
        )
        answer = await self._judge(incoming.peer, push, vector, message.self_test)
        if answer.verdict not in ("bad", "non-finite"):
            self._references[key] = Reference(message.name, vector)
        neighbours = self._core.neighbourhood.current
        self._references = {k: held for k, held in self._references.items() if k[0] in neighbours}
        return answer

    async def _judge(
        self, peer: PeerID, push: Push, vector: Tensor | None, self_test: SelfTest = UNTESTED
    ) -> PushAnswer:
        """Compute a part's moments, pass them to the core and return its verdict."""
        handle = next(self._handles)
        finite = True
        if vector is not None:
            measured = await self._codec.run(self._models.measure, vector, push.part)
            finite = measured.finite
            self._models.received[handle] = Received(peer, vector, measured, push, self_test)
        answered = self._answers[handle] = trio.Event()
        try:
            self._feed(
                ModelArrived(
                    trio.current_time(),
                    peer,
                    push,
                    handle,
                    elements=0 if vector is None else len(vector),
                    dtype_right=vector is not None,
                    finite=finite,
                )
            )
            await answered.wait()
        finally:
            del self._answers[handle]
            answer = self._verdicts.pop(handle, None)
            if answer is None or answer.verdict != "taken":
                self._models.received.pop(handle, None)
        assert answer is not None
        return answer
