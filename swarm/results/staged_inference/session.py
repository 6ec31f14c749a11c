"""Makes the calls that `Route` decides on for one answer, and passes activations between stages."""

from __future__ import annotations

import logging
import math
from array import array
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Protocol, assert_never

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.run import DeadlineSpec
from murmura.protocols.staged_inference.calls import (
    GENERATE_SERVICE,
    IDLE_S,
    Call,
    Coding,
    FeedCall,
    HoldCall,
    ReleaseCall,
    Shapes,
)
from murmura.protocols.staged_inference.route import (
    Feed,
    GenerationError,
    Hold,
    Route,
    Swarm,
    Wait,
    Wave,
)
from murmura.protocols.wire.replies import ErrorCode
from murmura.swarm.runtime.calls import (
    CALL_FAILURES,
    CallError,
    CallTimeoutError,
    WireTensor,
)
from murmura.swarm.runtime.calls.rpc import Response

log = logging.getLogger(__name__)

FEED_CEILINGS: Final = 5
"""A call waits behind training, so a replica that answers probes gets this many times `ceiling_s`."""
_PROBE_S: Final = 0.25
_RENEW_S: Final = IDLE_S / 4


class Client(Protocol):
    """What a session needs of `GenerationClient`."""

    shapes: Shapes
    deadlines: DeadlineSpec

    def swarm(self) -> Swarm: ...

    def close(self, number: int) -> None: ...

    async def call(
        self, peer: PeerID, call: Call, tensors: Sequence[WireTensor] = (), *, deadline_s: float
    ) -> Response[bool]: ...


class ClientSession:
    def __init__(self, client: Client, number: int, route: Route, *, interactive: bool) -> None:
        self.scope = trio.CancelScope(deadline=trio.current_time() + IDLE_S)
        """Ends `run`. Its deadline is the expiry of an idle session."""
        self._client = client
        self._number = number
        self._route = route
        self._tokens = array("i")
        self._targets = array("i")
        self.losses = array("f")
        self.output: Sequence[WireTensor] = ()
        self._asked: set[PeerID] = set()
        self._is_interactive = interactive
        self._drafts = 0
        self._inputs: dict[tuple[int, int], Sequence[WireTensor]] = {}
        """Activations that a stage has yet to take, by stage and position."""
        self._running: dict[int, tuple[PeerID, trio.CancelScope]] = {}
        self._timeouts_s: dict[PeerID, float] = {}

    async def run(self) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                for stage in range(self._client.shapes.stages):
                    nursery.start_soon(self._watch, stage)
                while True:
                    await trio.sleep(_RENEW_S)
                    for stage, holders in enumerate(self._route.holders):
                        for peer in holders:
                            nursery.start_soon(self._notify, peer, self._hold_call(stage))
        self._client.close(self._number)
        async with trio.open_nursery() as nursery:
            for peer in self._asked:
                nursery.start_soon(self._notify, peer, ReleaseCall(session=self._number))

    def revise(self, discard: int) -> None:
        self._require_idle()
        is_drafted = self._is_interactive and (self._route.revision or not self._tokens)
        if not is_drafted or not 0 <= discard <= self._drafts:
            raise GenerationError("only the drafts of the previous call can be discarded")
        del self._tokens[len(self._tokens) - discard :]
        self._route.revise(discard)

    async def feed(
        self, tokens: Sequence[int], targets: Sequence[int] = (), drafts: int = 0
    ) -> int:
        """Update `output` or, with targets, `losses`. Return the step of the weights."""
        route = self._route
        swarm = self._client.swarm()
        self._require_idle()
        self._drafts = drafts
        self.scope.deadline = math.inf
        self._tokens.extend(tokens)
        self._targets.extend(targets)
        if not tokens or len(self._targets) not in (0, len(self._tokens)):
            raise GenerationError("a session either generates, or scores at least two tokens")
        while route.position < len(self._tokens):
            if self.scope.cancel_called:
                raise GenerationError("the session was closed")
            match action := route.next(trio.current_time(), swarm, len(self._tokens), drafts):
                case Wave(feeds):
                    await self._feed_stages(feeds)
                case Hold(replicas):
                    async with trio.open_nursery() as nursery:
                        for stage, peer in replicas:
                            nursery.start_soon(self._hold, stage, peer)
                case Wait(until_s):
                    await trio.sleep_until(until_s)
                case _:
                    assert_never(action)
            swarm = self._client.swarm()
        self.scope.deadline = trio.current_time() + IDLE_S
        step = route.weights.step
        return swarm.step if step is None else step

    def _require_idle(self) -> None:
        if self.scope.deadline == math.inf:
            raise GenerationError("an earlier call of this session is still running")

    async def _feed_stages(self, feeds: Sequence[Feed]) -> None:
        async with trio.open_nursery() as nursery:
            for feed in feeds:  # all calls are built before a failure can change the route
                nursery.start_soon(self._feed_stage, feed, self._feed_call(feed))

    def _feed_call(self, feed: Feed) -> FeedCall:
        end = feed.position + feed.count
        is_last = feed.stage == self._client.shapes.stages - 1
        return FeedCall(
            session=self._number,
            stage=feed.stage,
            weights=self._route.weights,
            position=feed.position,
            count=feed.count,
            targets=tuple(self._targets[feed.position : end]) if is_last else (),
            urgent=self._is_interactive,
            sent_as=self._coding_before(feed.stage),
            reply_as=self._coding_before(feed.stage + 1),
            revision=self._route.revision,
            drafts=self._drafts if is_last and end == len(self._tokens) else 0,
        )

    def _coding_before(self, stage: int) -> Coding:
        shapes = self._client.shapes
        return shapes.coding if self._is_interactive and 0 < stage < shapes.stages else "exact"

    async def _feed_stage(self, feed: Feed, call: FeedCall) -> None:
        client = self._client
        span = slice(feed.position, feed.position + feed.count)
        if feed.stage:
            inputs = self._inputs[feed.stage, feed.position]
        else:
            (spec,) = client.shapes.inputs(0, feed.count)
            inputs = (WireTensor(spec, memoryview(self._tokens[span]).cast("B")),)
        output = await self._call_watching(feed.peer, call, inputs)
        if isinstance(output, Exception):
            self._failed(feed.peer, output)
            return
        self._inputs.pop((feed.stage, feed.position), None)
        if feed.stage + 1 < client.shapes.stages:
            self._inputs[feed.stage + 1, feed.position] = output
        elif call.targets:  # a replay replaces the earlier ones
            self.losses[span] = array("f", bytes(output[0].data))
        else:
            self.output = output
        self._route.fed(feed)

    async def _call_watching(
        self, peer: PeerID, call: FeedCall, inputs: Sequence[WireTensor]
    ) -> Sequence[WireTensor] | Exception:
        """Tell a slow replica from a silent one: its event loop answers while it computes."""
        deadline_s = FEED_CEILINGS * self._client.deadlines.ceiling_s
        with trio.CancelScope() as scope:
            self._running[call.stage] = peer, scope
            try:
                return (await self._client.call(peer, call, inputs, deadline_s=deadline_s)).tensors
            except CALL_FAILURES as error:
                return error
            finally:
                del self._running[call.stage]
        return CallTimeoutError(peer, GENERATE_SERVICE, self._timeout_s(peer))

    async def _watch(self, stage: int) -> None:
        while True:
            running = self._running.get(stage)
            await trio.sleep(_PROBE_S)
            if running is not None and running is self._running.get(stage):
                peer, scope = running
                if not await self._notify(peer, self._hold_call(stage)):
                    scope.cancel()

    async def _hold(self, stage: int, peer: PeerID) -> None:
        self._asked.add(peer)
        try:
            await self._client.call(peer, self._hold_call(stage), deadline_s=self._timeout_s(peer))
            self._route.held(stage, peer)
        except CALL_FAILURES as error:
            self._failed(peer, error)

    async def _notify(self, peer: PeerID, call: Call) -> bool:
        """Return whether the peer accepted."""
        with suppress(*CALL_FAILURES):
            await self._client.call(peer, call, deadline_s=self._timeout_s(peer))
            return True
        return False

    def _hold_call(self, stage: int) -> HoldCall:
        return HoldCall(session=self._number, stage=stage, weights=self._route.weights)

    def _timeout_s(self, peer: PeerID) -> float:
        return self._timeouts_s.get(peer, self._client.deadlines.floor_s)

    def _failed(self, peer: PeerID, error: Exception) -> None:
        log.debug("generation call failed: %s", error)
        code: ErrorCode = "failed"
        if isinstance(error, CallError):
            code = error.code
        elif isinstance(error, RemoteProtocolError):
            code = "bad-request"
        elif isinstance(error, CallTimeoutError):  # its link may only be congested
            self._timeouts_s[peer] = min(
                2 * self._timeout_s(peer), self._client.deadlines.ceiling_s
            )
        self._route.failed(trio.current_time(), peer, code, str(error))
