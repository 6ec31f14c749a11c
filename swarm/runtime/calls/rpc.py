"""A call between peers, declared once for both ends.

    HOLD = Rpc("hold", plain(Hold), plain(Held), timeout_s=10.0)

    held = await HOLD.ask(caller, peer, Hold(...))

    @HOLD.handler
    async def answer(self, incoming: Incoming, hold: Hold) -> Held: ...

    await endpoints.open(HOLD.serve(self.answer))

Neither end sees a message before it is decoded, and one that does not decode is counted against its
sender, exactly once. What only the user of a call can check, such as the shape of a tensor or a
signature, it checks inside `guard.blaming`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

import trio

from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.wire.formats import Format
from murmura.swarm.runtime.calls import CALL_FAILURES, Answer, Caller, Incoming, WireTensor
from murmura.swarm.runtime.calls.deadline import ProgressDeadline
from murmura.swarm.runtime.calls.endpoints import SHORT, Endpoint

if TYPE_CHECKING:
    from murmura.swarm.runtime.calls.service import AnswerRequest

log = logging.getLogger(__name__)

RequestT = TypeVar("RequestT")
ReplyT = TypeVar("ReplyT")
OtherT = TypeVar("OtherT")
OwnerT = TypeVar("OwnerT")


@dataclass(frozen=True, slots=True)
class Response(Generic[ReplyT]):
    """A typed reply with its tensors, which are not checked yet."""

    message: ReplyT
    tensors: Sequence[WireTensor] = ()


@dataclass(frozen=True, slots=True)
class Rpc(Generic[RequestT, ReplyT]):
    """The name, message formats and limits of one service."""

    name: str
    request: Format[RequestT]
    reply: Format[ReplyT]
    _: KW_ONLY
    timeout_s: float | None = None
    """None if it depends on the run or the request, so that each call gives its own."""
    rate_min: float = math.inf
    """Bytes per second at which a transfer extends the timeout."""
    limits: Limits = SHORT
    """The largest request. Replies are bounded by the limits of the `Caller`."""
    decodes_in_thread: bool = False
    """A reply can be so long that decoding it would stall the event loop."""

    def replying(self, reply: Format[OtherT]) -> Rpc[RequestT, OtherT]:
        """Return this service for the requests that get one kind of reply."""
        return replace(cast("Rpc[RequestT, OtherT]", self), reply=reply)

    # --- the client ---

    async def ask(
        self, caller: Caller, peer: PeerID, request: RequestT, *, timeout_s: float | None = None
    ) -> ReplyT:
        """Return a peer's reply. Raises one of CALL_FAILURES."""
        return (await self.exchange(caller, peer, request, timeout_s=timeout_s)).message

    async def ask_all(
        self,
        caller: Caller,
        peers: Iterable[PeerID],
        request: RequestT,
        *,
        timeout_s: float | None = None,
    ) -> dict[PeerID, ReplyT]:
        """Ask peers concurrently, and return the valid replies in the order of their arrival."""
        replies = {}

        async def ask(peer: PeerID) -> None:
            try:
                replies[peer] = await self.ask(caller, peer, request, timeout_s=timeout_s)
            except CALL_FAILURES as error:
                log.debug("no reply: service=%s peer=%s reason=%s", self.name, peer, error)

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(ask, peer)
        return replies

    async def exchange(
        self,
        caller: Caller,
        peer: PeerID,
        request: RequestT,
        tensors: Sequence[WireTensor] = (),
        *,
        timeout_s: float | None = None,
        into: Sequence[memoryview] = (),
        progress: ProgressDeadline | None = None,
    ) -> Response[ReplyT]:
        """Ask with tensors in either direction; see `Caller.call`. Raises one of CALL_FAILURES."""
        deadline_s = self.timeout_s if timeout_s is None else timeout_s
        if deadline_s is None:
            raise LocalProtocolError(f"a call of {self.name} needs a timeout")
        answer = await caller.call(
            peer,
            self.name,
            self.request.encode(request),
            tensors,
            deadline_s=deadline_s,
            rate_min=self.rate_min,
            into=into,
            progress=progress,
        )
        with caller.guard.blaming(peer):
            if self.decodes_in_thread:
                return await trio.to_thread.run_sync(self.response_untrusted, answer)
            return self.response_untrusted(answer)

    def response_untrusted(self, answer: Answer) -> Response[ReplyT]:
        """Decode an answer. Raises RemoteProtocolError."""
        return Response(self.reply.decode_untrusted(answer.message), answer.tensors)

    def tell(self, caller: Caller, peer: PeerID, request: RequestT) -> None:
        """Send a one-way message, which may be lost; see `Caller.cast`."""
        caller.cast_nowait(peer, self.name, self.request.encode(request))

    # --- the server ---

    def answer(self, reply: ReplyT, tensors: Sequence[WireTensor] = ()) -> Answer:
        """Encode a reply, for a handler that also sends tensors."""
        return Answer(self.reply.encode(reply), tensors)

    def handler(
        self, method: Callable[[OwnerT, Incoming, RequestT], Awaitable[ReplyT | Answer]]
    ) -> Callable[[OwnerT, Incoming], Awaitable[Answer]]:
        """Decorate a method that takes the decoded request, and returns a reply or an `answer`."""
        rpc = self

        async def answer(self: OwnerT, incoming: Incoming) -> Answer:
            reply = await method(self, incoming, rpc.request.decode_untrusted(incoming.message))
            return reply if isinstance(reply, Answer) else rpc.answer(reply)

        answer.__doc__ = method.__doc__  # `functools.wraps` would also report the wrong signature
        return answer

    def endpoint(self, answer: AnswerRequest) -> Endpoint:
        """Return the endpoint of a `handler`, with the declared limits."""
        return Endpoint(answer, lambda peer: self.limits)

    def serve(self, answer: AnswerRequest, **options: Any) -> dict[str, Endpoint]:
        """Return an entry for `Endpoints.open`.

        Args:
          options: Fields of `Endpoint`, such as `limits_for` if the limits depend on the run.
        """
        return {self.name: replace(self.endpoint(answer), **options)}
