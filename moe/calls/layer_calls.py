"""One round of calls to the hosts of a layer's experts. Runs in the event loop."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

import trio

from murmura.moe.calls.layer_host import LayerHost
from murmura.moe.calls.layer_samples import LayerRequest, LayerResponse
from murmura.moe.calls.network import BACKWARD, FORWARD
from murmura.moe.calls.peer import ExpertPeer
from murmura.moe.calls.rpcs import LAYER
from murmura.moe.calls.samples import Samples, Source
from murmura.moe.calls.withholding import Withholding
from murmura.moe.huggingface.rows import Result, Rows
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.dispatch import ELSEWHERE, Absent, kind_of
from murmura.protocols.moe.layer_calls import LayerCall, LayerReply
from murmura.protocols.moe.uid import ExpertUID
from murmura.swarm.runtime.calls import CALL_FAILURES, CallError, Refusal, WireTensor
from murmura.swarm.runtime.calls.rpc import Response
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.hosting.memory import is_device_full
from murmura.swarm.runtime.resources import Resources

log = logging.getLogger(__name__)

_LOOK_S: Final = 1.0


@dataclass(slots=True)
class Exchange:
    """One host's share of a layer. It has a result once the call has succeeded."""

    host: PeerID
    call: LayerCall
    rows: Rows
    result: Result | None = None
    versions: Sequence[int] = ()
    ticket: int = 0
    wires: Sequence[WireTensor] = ()
    """The encoded rows. A backward call may begin with those of its forward call."""
    error: Exception | None = None
    """A failure of this node's own experts or device that waiting would not end. A peer is not believed."""
    refusal: str = ""
    """What a peer answered in place of a result, escaped."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LayerCalls:
    me: PeerID
    peer: ExpertPeer
    local: LayerHost
    resources: Resources
    samples: Samples
    withholding: Withholding
    suspect: Callable[[PeerID], None]
    """Has a host probed, and its experts adopted if it is down."""
    deadline_s: float

    async def hosts(self, layer: int) -> dict[PeerID, dict[int, int]]:
        """Return the usable hosts, each with the generations of its experts by their index."""
        now_s = trio.current_time()
        hosts: dict[PeerID, dict[int, int]] = defaultdict(dict)
        for index, uid in enumerate(self.local.uids[layer]):
            if not (records := self.peer.view.hosts(uid, now_s)[:1]):
                self.peer.search.look_again(uid)  # it may just have moved
            for record in self.peer.dispatch.usable(records, now_s):
                hosts[record.peer][index] = record.epoch
        return hosts

    async def run(self, exchanges: Sequence[Exchange]) -> None:
        """Make the calls in parallel."""
        async with trio.open_nursery() as nursery:
            for exchange in exchanges:
                nursery.start_soon(
                    self._here if exchange.host == self.me else self._remote, exchange
                )
        for exchange in exchanges:
            seen = self._uids(exchange), exchange.call.generations, exchange.versions
            for uid, generation, version in zip(*seen, strict=False):
                self.peer.network.versions.note(str(uid), generation, version)
        self.peer.network.asked += len(exchanges)
        self.peer.network.absent += sum(exchange.result is None for exchange in exchanges)

    async def _here(self, exchange: Exchange) -> None:
        try:
            reply, exchange.result = await self.local.apply(exchange.call, exchange.rows)
            exchange.versions = reply.versions
            exchange.ticket = reply.ticket
        except Refusal as refusal:
            if refusal.reply.code == "diverged":
                exchange.error = NonFiniteError("an expert has diverged")
        except RuntimeError as error:
            if not is_device_full(error):
                raise
            exchange.error = error  # the waiting pass itself holds the memory

    async def _remote(self, exchange: Exchange) -> None:
        encode = self.local.codec.encode_rows
        try:
            exchange.wires = await self.resources.codec.run_own(
                encode, exchange.rows, exchange.wires
            )
        except RuntimeError as error:  # the trainer handles those of its device
            exchange.error = error
            return
        kind = kind_of(BACKWARD if exchange.call.backward else FORWARD, exchange.rows.x.nbytes)
        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._cancel_if_down, exchange, kind, nursery.cancel_scope)
            try:
                await self._ask(exchange)
                self.peer.dispatch.answered(exchange.host, kind, trio.current_time() - began_s)
            except CALL_FAILURES as error:
                self._failed(exchange, error)
            except RuntimeError as error:
                exchange.error = error
            nursery.cancel_scope.cancel()

    async def _cancel_if_down(self, exchange: Exchange, kind: str, call: trio.CancelScope) -> None:
        """No other node has these experts, so a late host is probed, and awaited while it is up."""
        await trio.sleep(self.peer.dispatch.deadline_s(exchange.host, kind))
        uid = self._uids(exchange)[0]
        while any(r.peer == exchange.host for r in self.peer.view.hosts(uid, trio.current_time())):
            self.suspect(exchange.host)
            await trio.sleep(_LOOK_S)
        call.cancel()

    async def _ask(self, exchange: Exchange) -> None:
        caller = self.resources.caller
        answer = await self._send(exchange.host, exchange.call, exchange.wires)
        with caller.guard.blaming(exchange.host):
            exchange.result = await self.resources.codec.run_own(
                self._result_untrusted, exchange, answer
            )
        exchange.versions = answer.message.versions
        exchange.ticket = answer.message.ticket
        for uid in self._uids(exchange):
            self.withholding.responded(uid, exchange.host)

    async def _send(
        self, host: PeerID, call: LayerCall, wires: Sequence[WireTensor]
    ) -> Response[LayerReply]:
        """With a ticket, send the input only if the host no longer has it."""
        body = self.local.codec.gradient_of(wires) if call.ticket else wires
        caller = self.resources.caller
        try:
            return await LAYER.exchange(caller, host, call, body, timeout_s=self.deadline_s)
        except CallError as error:
            if not call.ticket or error.code != "input-gone":
                raise
        return await self._send(host, replace(call, ticket=0), wires)

    def _result_untrusted(self, exchange: Exchange, answer: Response[LayerReply]) -> Result:
        """On the codec thread."""
        request = LayerRequest(exchange.call, exchange.rows, exchange.wires)
        copies = zip(self._uids(exchange), exchange.call.generations, strict=True)
        sources = [Source(uid, exchange.host, generation) for uid, generation in copies]
        return LayerResponse(self.local.codec, request, answer).screened(self.samples, sources)

    def _failed(self, exchange: Exchange, error: Exception) -> None:
        why: Absent = "wrong" if isinstance(error, RemoteProtocolError) else "gone"
        if isinstance(error, CallError):
            why = "elsewhere" if error.code in ELSEWHERE else "busy"
            exchange.refusal = str(error)
        log.debug("layer call failed: peer=%s why=%s reason=%s", exchange.host, why, error)
        uids = self._uids(exchange)
        for uid in uids:
            self.withholding.absent(uid, exchange.host)
        then = self.peer.dispatch.absent(exchange.host, why, trio.current_time())
        if then.suspect:
            self.suspect(exchange.host)
        if then.refresh:
            self.peer.search.look_again(uids[0])

    def _uids(self, exchange: Exchange) -> list[ExpertUID]:
        return [self.local.uids[exchange.call.layer][index] for index in exchange.call.experts]
