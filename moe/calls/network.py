"""Finds experts and calls their hosts in parallel. Use from any thread except the event loop's.

A late, missing, busy, draining or invalid expert yields no response rather than an error. Its host
is backed off (`protocols.moe.dispatch`), and the layer continues with the other responses.
"""

from __future__ import annotations

import functools
import logging
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import torch
import trio
from torch import Tensor

from murmura.moe.calls.bridge import Bridge
from murmura.moe.calls.rpcs import EXPERT
from murmura.moe.calls.samples import Samples, Source, expert_sample
from murmura.moe.calls.search import ExpertSearch
from murmura.moe.calls.server import ExpertServer, answer_rows_untrusted
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.dispatch import ELSEWHERE, Absent, Dispatch, kind_of
from murmura.protocols.moe.messages import Backward, Forward, Message, Output, Stepped
from murmura.protocols.moe.result.setbacks import SeenVersions
from murmura.protocols.moe.uid import ExpertUID, Grid
from murmura.protocols.moe.view import HostRecord
from murmura.swarm.runtime.calls import (
    Caller,
    CallError,
    CallTimeoutError,
    PeerUnreachableError,
    Refusal,
    StreamClosedError,
)
from murmura.swarm.runtime.tensors.wire import to_wire

log = logging.getLogger(__name__)

FORWARD: Final = "forward"
BACKWARD: Final = "backward"
_GONE: Final = (CallTimeoutError, PeerUnreachableError, StreamClosedError)


@dataclass(frozen=True, slots=True)
class Answered:
    """One expert's output and the context for its backward call."""

    uid: ExpertUID
    peer: PeerID
    y: Tensor
    """(R, *out_row)"""
    output: Output

    @property
    def source(self) -> Source:
        return Source(self.uid, self.peer, self.output.epoch)


@dataclass(slots=True)
class Overflows:
    """Counts the calls that failed with huge or non-finite values, as after divergence."""

    seen: int = 0
    """In this node's own inputs or experts."""
    reported: int = 0
    """At other hosts, which may lie."""


class ExpertNetwork(Protocol):
    """The interface `moe.trunk.layer` needs. All methods block; do not call them from the event loop."""

    def find(
        self, grid: Grid, scores: Sequence[Sequence[float]], *, beam: int
    ) -> Sequence[ExpertUID]:
        """Return live experts that are not backed off, best first."""
        ...

    def forward(
        self, requests: Sequence[tuple[ExpertUID, Tensor]], *, out_row: tuple[int, ...]
    ) -> Sequence[Answered | None]:
        """Call all experts in parallel, and return a response or None for each."""
        ...

    def backward(
        self, requests: Sequence[tuple[Answered, Tensor, Tensor]]
    ) -> Sequence[Tensor | None]:
        """Send each (answered, x, grad_y) to its expert, and return the gradient of x or None for each."""
        ...

    def wrong(self, answered: Answered, reason: str) -> None:
        """Report an unusable response."""
        ...


class RemoteExperts:
    """`ExpertNetwork` over the real network.

    Args:
      caller: RPC client. Its guard records invalid responses.
      local: Experts on this node, which are called directly.
      failed: Called with each host whose call failed with a network error.
    """

    def __init__(
        self,
        caller: Caller,
        search: ExpertSearch,
        dispatch: Dispatch,
        bridge: Bridge,
        *,
        me: PeerID,
        local: ExpertServer | None = None,
        failed: Callable[[PeerID], None] = lambda peer: None,
    ) -> None:
        self._caller = caller
        self._search = search
        self.dispatch = dispatch
        self._bridge = bridge
        self._me = me
        self._local = local
        self._failed = failed
        self._rng = random.Random(bytes(me))
        self.on_answer: Callable[[Answered, Tensor], None] = lambda answered, x: None
        """Called with a remote expert's response and its input rows."""
        self.on_absent: Callable[[ExpertUID, PeerID], None] = lambda uid, peer: None
        """Called when a remote expert gives no usable output, whatever reason it states (maybe forever)."""
        self.samples: Samples | None = None
        """Set it to have remote responses sampled, and their gradients bounded."""
        self.asked = 0
        self.absent = 0
        """Number of failed forward and backward calls."""
        self.hedged = 0
        self.overflows = Overflows()
        self.versions = SeenVersions()

    # --- for other threads ---

    def find(
        self, grid: Grid, scores: Sequence[Sequence[float]], *, beam: int
    ) -> Sequence[ExpertUID]:
        return self._bridge.call(self._find, grid, scores, beam)

    def forward(
        self, requests: Sequence[tuple[ExpertUID, Tensor]], *, out_row: tuple[int, ...]
    ) -> Sequence[Answered | None]:
        if not all(bool(torch.isfinite(x).all()) for _, x in requests):  # hosts would blame us
            self.overflows.seen += 1
            return [None] * len(requests)
        asks = [functools.partial(self._forward, uid, x, out_row) for uid, x in requests]
        found: Sequence[Answered | None] = self._bridge.call(_all, asks)
        return [
            answered if answered and self._admits_output(answered, x) else None
            for answered, (_, x) in zip(found, requests, strict=True)
        ]

    def backward(
        self, requests: Sequence[tuple[Answered, Tensor, Tensor]]
    ) -> Sequence[Tensor | None]:
        asks = [functools.partial(self._backward, *request) for request in requests]
        found: Sequence[tuple[int, Tensor] | None] = self._bridge.call(_all, asks)
        return [
            reply[1] if reply and self._admits_gradient(*request, *reply) else None
            for reply, request in zip(found, requests, strict=True)
        ]

    def wrong(self, answered: Answered, reason: str) -> None:
        self._bridge.call(self._wrong, answered.peer, reason)

    def _admits_output(self, answered: Answered, x: Tensor) -> bool:
        if not self._finite(answered.y, answered):
            return False
        if self.samples is not None and answered.peer != self._me:
            self.samples.note_output(answered.uid, x=x, y=answered.y)
            is_wanted = self.samples.wants(answered.source, is_backward=False)
            if is_wanted and (sample := expert_sample(answered.output.version, x, answered.y)):
                self.samples.add(answered.source, sample)
        return True

    def _admits_gradient(
        self, answered: Answered, x: Tensor, grad_y: Tensor, version: int, grad_x: Tensor
    ) -> bool:
        if not self._finite(grad_x, answered):
            return False
        if self.samples is None or answered.peer == self._me:
            return True
        is_wanted = self.samples.wants(answered.source, is_backward=True)
        if is_wanted and (sample := expert_sample(version, x, grad_x, grad_y)):
            self.samples.add(answered.source, sample)
        return self.samples.admits_gradient(answered.source, sent=grad_y, returned=grad_x)

    def _finite(self, tensor: Tensor, answered: Answered) -> bool:
        if bool(torch.isfinite(tensor).all()):
            return True
        self.wrong(answered, "an expert's response has non-finite values")
        return False

    # --- in the event loop ---

    async def _find(
        self, grid: Grid, scores: Sequence[Sequence[float]], beam: int
    ) -> Sequence[ExpertUID]:
        found = await self._search.find(grid, scores, beam=beam)
        return [uid for uid in found if self._hosts(uid)]

    def _hosts(self, uid: ExpertUID) -> Sequence[HostRecord]:
        now_s = trio.current_time()
        return self.dispatch.usable(self._search.view.answering(uid, now_s), now_s)

    async def _forward(
        self, uid: ExpertUID, x: Tensor, out_row: tuple[int, ...]
    ) -> Answered | None:
        kind = kind_of(FORWARD, x.nbytes)
        hosts = self.dispatch.spread(self._hosts(uid), kind, self._rng, me=self._me)
        if not hosts:
            return None
        after_s = self.dispatch.hedge_after_s(hosts, kind)
        if after_s is None:
            return await self._forward_at(hosts[0], uid, x, out_row)
        return await self._hedged(hosts, after_s, uid, x, out_row)

    async def _hedged(
        self,
        hosts: Sequence[HostRecord],
        after_s: float,
        uid: ExpertUID,
        x: Tensor,
        out_row: tuple[int, ...],
    ) -> Answered | None:
        """Call the first host, and also the second if the first is late or fails. The first response wins."""
        found: list[Answered] = []
        first_over = trio.Event()

        async def ask(host: HostRecord) -> None:
            answered = await self._forward_at(host, uid, x, out_row)
            if answered is not None:
                found.append(answered)
                nursery.cancel_scope.cancel()
            first_over.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, hosts[0])
            with trio.move_on_after(after_s):
                await first_over.wait()
            self.hedged += 1
            nursery.start_soon(ask, hosts[1])
        return found[0] if found else None

    async def _forward_at(
        self, host: HostRecord, uid: ExpertUID, x: Tensor, out_row: tuple[int, ...]
    ) -> Answered | None:
        if host.peer == self._me and self._local is not None:
            local = self._local

            async def here() -> tuple[Message, Tensor]:
                y, output = await local.forward(local.find(uid, host.epoch), x)
                return output, y

            answer = await self._ask_here(here)
        else:
            answer = await self._ask(
                host.peer, uid, FORWARD, Forward(str(uid), host.epoch), [x], out_row
            )
        if answer is None or not isinstance(answer[0], Output):
            return None
        answered = Answered(uid, host.peer, answer[1], answer[0])
        if host.peer != self._me:
            self.on_answer(answered, x)
        return answered

    async def _backward(
        self, answered: Answered, x: Tensor, grad_y: Tensor
    ) -> tuple[int, Tensor] | None:
        """Return the expert's version after its step, and the gradient of x."""
        uid = answered.uid
        output = answered.output
        if self._search.view.overtaken(uid, output.epoch, trio.current_time()):
            # Its host has been replaced, and would step a copy that is no longer used.
            self.absent += 1
            return None
        if answered.peer == self._me and self._local is not None:
            local = self._local

            async def here() -> tuple[Message, Tensor]:
                expert = local.find(uid, output.epoch)
                grad_x, stepped = await local.backward(
                    expert, x, grad_y, generation=output.epoch, version=output.version
                )
                return stepped, grad_x

            answer = await self._ask_here(here)
        else:
            call = Backward(str(uid), output.epoch, output.version)
            answer = await self._ask(
                answered.peer, uid, BACKWARD, call, [x, grad_y], tuple(x.shape[1:])
            )
        if answer is None or not isinstance(answer[0], Stepped):
            return None
        self.versions.note(str(uid), output.epoch, answer[0].version)
        return answer[0].version, answer[1]

    async def _ask_here(self, here: Callable[[], Any]) -> tuple[Message, Tensor] | None:
        """Ask this node's own expert."""
        self.asked += 1
        try:
            answer: tuple[Message, Tensor] = await here()
        except (Refusal, RemoteProtocolError) as error:
            self.absent += 1
            if isinstance(error, Refusal) and error.reply.code == "diverged":
                self.overflows.seen += 1
            return None
        return answer

    async def _ask(
        self,
        peer: PeerID,
        uid: ExpertUID,
        call: str,
        message: Message,
        tensors: Sequence[Tensor],
        row: tuple[int, ...],
    ) -> tuple[Message, Tensor] | None:
        """Call one host. Without a valid response, return None and lower its standing if it is at fault."""
        kind = kind_of(call, sum(tensor.nbytes for tensor in tensors))
        began_s = trio.current_time()
        self.asked += 1
        try:
            answer = await EXPERT.exchange(
                self._caller,
                peer,
                message,
                [to_wire(tensor) for tensor in tensors],
                timeout_s=self.dispatch.deadline_s(peer, kind),
            )
            with self._caller.guard.blaming(peer):
                rows = answer_rows_untrusted(answer.tensors, tensors[0], row)
        except CallError as error:
            why: Absent = "elsewhere" if error.code in ELSEWHERE else "busy"
            self._absent(peer, uid, why, error)
            return None
        except _GONE as error:
            self._absent(peer, uid, "gone", error)
            return None
        except RemoteProtocolError as error:
            self._absent(peer, uid, "wrong", error)
            return None
        self.dispatch.answered(peer, kind, trio.current_time() - began_s)
        return answer.message, rows

    def _absent(self, peer: PeerID, uid: ExpertUID, why: Absent, error: Exception) -> None:
        log.debug("expert call failed: expert=%s peer=%s why=%s reason=%s", uid, peer, why, error)
        self.absent += 1
        if isinstance(error, CallError) and error.code == "diverged":  # caused by the input
            self.overflows.reported += 1
        else:
            self.on_absent(uid, peer)
        then = self.dispatch.absent(peer, why, trio.current_time())
        if then.suspect:
            self._failed(peer)
        if then.refresh:
            self._search.look_again(uid)

    async def _wrong(self, peer: PeerID, reason: str) -> None:
        self.absent += 1
        if peer == self._me:
            self.overflows.seen += 1
            return
        self.overflows.reported += 1
        self._caller.guard.fault(peer, RemoteProtocolError(reason, peer))
        self.dispatch.failed(peer, trio.current_time(), wrong=True)


async def _all(asks: Sequence[Callable[[], Any]]) -> list[Any]:
    """Await all calls concurrently, and return their results in order."""
    results: list[Any] = [None] * len(asks)

    async def one(index: int) -> None:
        results[index] = await asks[index]()

    async with trio.open_nursery() as nursery:
        for index in range(len(asks)):
            nursery.start_soon(one, index)
    return results
