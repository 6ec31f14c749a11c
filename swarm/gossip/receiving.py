"""Checks the pushes of neighbours, and answers them with the core's verdict."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import trio

from murmura.protocols.frames import Limits, TensorSpec
from murmura.protocols.gossip.events import AnswerPush, ModelArrived
from murmura.protocols.gossip.gossip import Gossip
from murmura.protocols.gossip.messages import Push, PushAnswer
from murmura.swarm.calls import Incoming, Refusal, WireTensor
from murmura.swarm.calls.endpoints import HEADER_BYTES
from murmura.swarm.gossip.models import Models, Received
from murmura.swarm.hosting.compute import ComputeThread
from murmura.swarm.tensors.wire import from_wire


class Receiver:
    """`handles` yields unused keys of `Models.received`, and `feed` gives the core an event."""

    def __init__(
        self,
        core: Gossip,
        models: Models,
        codec: ComputeThread,
        *,
        handles: Iterator[int],
        feed: Callable[[ModelArrived], None],
    ) -> None:
        self._core = core
        self._models = models
        self._codec = codec
        self._handles = handles
        self._feed = feed
        self._answers: dict[int, trio.Event] = {}
        self._verdicts: dict[int, PushAnswer] = {}
        largest = max(part.elements for part in models.parts)
        body = largest * models.learner.flat.element_size()
        self.limits = Limits(header_bytes_max=HEADER_BYTES, body_bytes_max=body, tensors_max=1)

    def answer(self, effect: AnswerPush) -> None:
        """Let `take` return the core's verdict."""
        self._verdicts[effect.handle] = effect.answer
        self._answers[effect.handle].set()

    async def take(self, incoming: Incoming, push: Push) -> PushAnswer:
        """Compute a push's moments, pass them to the core and return its verdict."""
        handle = next(self._handles)
        expected = self._part_spec(push.part)
        wire = incoming.tensors[0] if incoming.tensors else None
        right = wire is not None and wire.spec == expected
        finite = True
        if wire is not None and right and not self._core.starting:
            vector = from_wire(wire)
            measured = await self._codec.run(self._models.measure, vector, push.part)
            finite = measured.finite
            self._models.received[handle] = Received(incoming.peer, vector, measured, push)
        elif right:
            raise Refusal("busy", "this peer is still looking for its first model", 1.0)
        answered = self._answers[handle] = trio.Event()
        try:
            self._feed(
                ModelArrived(
                    trio.current_time(),
                    incoming.peer,
                    push,
                    handle,
                    elements=_elements(wire),
                    dtype_right=wire is not None
                    and expected is not None
                    and wire.spec.dtype == expected.dtype,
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

    def _part_spec(self, part: int) -> TensorSpec | None:
        if part >= len(self._models.parts):
            return None
        table = self._models.parts[part]
        flat = self._models.learner.flat
        return TensorSpec(str(flat.dtype).removeprefix("torch."), (table.elements,))


def _elements(wire: WireTensor | None) -> int:
    """Count the elements in a body. One that is not a vector yields an invalid count."""
    return wire.spec.shape[0] if wire is not None and len(wire.spec.shape) == 1 else 0
