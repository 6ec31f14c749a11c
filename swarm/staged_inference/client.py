"""Gets next-token logits from the stages, following `Route`. Holds no weights."""

from __future__ import annotations

import logging
import math
import random
from array import array
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Final, assert_never

import torch
import trio
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.replies import ErrorCode
from murmura.protocols.run import DeadlineSpec
from murmura.protocols.staged_inference.calls import (
    GENERATE_SERVICE,
    IDLE_S,
    Call,
    FeedCall,
    HoldCall,
    ReleaseCall,
    Shapes,
    can_evaluate,
    is_evaluation,
)
from murmura.protocols.staged_inference.route import Feed, GenerationError, Hold, Route, Swarm, Wait
from murmura.swarm.calls import (
    CALL_FAILURES,
    Answer,
    Caller,
    CallError,
    CallTimeoutError,
    Refusal,
    WireTensor,
)
from murmura.swarm.public_rpcs import BRIEF, STATUS
from murmura.swarm.staged_inference.rpcs import GENERATE
from murmura.swarm.staged_inference.tensors import check_untrusted

log = logging.getLogger(__name__)

ANSWERS_MAX: Final = 8
"""Maximum concurrent generation requests of one node."""
FEED_CEILINGS: Final = 5
"""A call waits behind training, so a replica that answers probes gets this many times `ceiling_s`."""
_PROBE_S: Final = 0.25
_RENEW_S: Final = IDLE_S / 4


@dataclass(frozen=True, slots=True)
class Prediction:
    """The likeliest next tokens (int32), their logits (float32), and the step of the weights."""

    tokens: bytes
    logits: bytes
    step: int

    def dense(self, vocabulary: int) -> Tensor:
        """Return logits (vocabulary,) in which all other tokens are impossible."""
        tokens = torch.frombuffer(bytearray(self.tokens), dtype=torch.int32)
        dense = torch.full((vocabulary,), -math.inf)
        dense[tokens] = torch.frombuffer(bytearray(self.logits), dtype=torch.float32)
        return dense


@dataclass(frozen=True, slots=True)
class Losses:
    """The cross entropy of each token (float32), and the step of the weights."""

    nats: bytes
    step: int


class GenerationClient:
    """Runs this node's generation requests on the event loop. Methods raise GenerationError.

    Args:
      swarm: Returns the current members and step, or None outside the run.
      serve_locally: Serves calls to this node's own stage.
    """

    def __init__(
        self,
        me: PeerID,
        shapes: Shapes,
        caller: Caller,
        *,
        swarm: Callable[[], Swarm | None],
        serve_locally: Callable[[PeerID, Call, Sequence[WireTensor]], Awaitable[Answer]],
        deadlines: DeadlineSpec,
        rng: random.Random,
    ) -> None:
        self.shapes = shapes
        self.deadlines = deadlines
        self._me = me
        self._caller = caller
        self._swarm = swarm
        self._serve_locally = serve_locally
        self._rng = rng
        self._sessions: dict[int, _Session] = {}
        self._evaluators: set[PeerID] = set()
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as self._nursery:
            try:
                task_status.started()
                await trio.sleep_forever()
            finally:
                self._nursery = None
                self._sessions.clear()

    def swarm(self) -> Swarm:
        if self._nursery is None or (swarm := self._swarm()) is None:
            raise GenerationError("this node is not in the run at the moment")
        return swarm

    def open(self, *, pinned: bool = True, step: int | None = None, untuned: bool = False) -> int:
        """Start a session and return its number. See `Route` for `pinned` and `untuned`.

        Args:
          step: Prefer the weights of this step, which another session holds.
        """
        swarm = self.swarm() if step is None else replace(self.swarm(), step=step)
        route = Route(self._me, swarm, self._rng, pinned=pinned, untuned=untuned)
        if len(self._sessions) >= ANSWERS_MAX:
            raise GenerationError(f"this node is generating {ANSWERS_MAX} answers", busy=True)
        number = self._rng.getrandbits(62)
        self._sessions[number] = _Session(self, number, route)
        assert self._nursery is not None
        self._nursery.start_soon(self._sessions[number].run)
        return number

    async def feed(self, number: int, tokens: Sequence[int]) -> Prediction:
        """Append tokens and predict the next. A failure closes the session."""
        with self._using(number, tokens) as session:
            step = await session.feed(tokens)
        likeliest, logits = (bytes(tensor.data) for tensor in session.output)
        return Prediction(likeliest, logits, step)

    async def score(self, number: int, tokens: Sequence[int]) -> Losses:
        """Like `feed`: append all tokens but the last, and return the losses of all but the first."""
        with self._using(number, tokens) as session:
            targets = tokens[1:]
            step = await session.feed(tokens[:-1], targets)
        return Losses(session.losses[-len(targets) :].tobytes(), step)

    def renew(self, number: int) -> None:
        """Keep an idle session, and so its weights, for another `IDLE_S`."""
        session = self._sessions.get(number)
        if session is not None and session.scope.deadline != math.inf:
            session.scope.deadline = trio.current_time() + IDLE_S

    @contextmanager
    def _using(self, number: int, tokens: Sequence[int]) -> Iterator[_Session]:
        if (session := self._sessions.get(number)) is None:
            raise GenerationError("the session has expired, or this node has rejoined the run")
        try:
            if not tokens or min(tokens) < 0 or max(tokens) >= self.shapes.vocabulary:
                raise GenerationError("the input is empty or outside the model's vocabulary")
            yield session
        except BaseException:
            self.close(number)
            raise

    def close(self, number: int) -> None:
        """Free the session's caches in the background."""
        if (session := self._sessions.pop(number, None)) is not None:
            session.scope.cancel()

    async def call(
        self, peer: PeerID, call: Call, tensors: Sequence[WireTensor] = (), *, deadline_s: float
    ) -> Sequence[WireTensor]:
        """Return the checked reply. Raises one of CALL_FAILURES."""
        if peer == self._me:
            try:
                return (await self._serve_locally(peer, call, tensors)).tensors
            except Refusal as refusal:
                raise CallError(peer, refusal.reply.code, refusal.reply.reason) from refusal
        if is_evaluation(call) and peer not in self._evaluators:
            await self._check_release(peer, deadline_s)
        answer = await GENERATE.exchange(self._caller, peer, call, tensors, timeout_s=deadline_s)
        expected: tuple[TensorSpec, ...] = ()
        if isinstance(call, FeedCall):
            expected = self.shapes.outputs(call.stage, call.count, scored=bool(call.targets))
        with self._caller.guard.blaming(peer):  # or the next stage would blame this node
            check_untrusted(answer.tensors, expected, self.shapes.vocabulary)
        return answer.tensors

    async def _check_release(self, peer: PeerID, deadline_s: float) -> None:
        """Raise CallError if the peer is too old to evaluate. One that does not say is tried."""
        software = ""
        with suppress(*CALL_FAILURES):
            status = await STATUS.ask(self._caller, peer, BRIEF, timeout_s=deadline_s)
            software = status.software or ""
        if not can_evaluate(software):
            raise CallError(peer, "bad-request", "evaluation needs version 0.4.0 or later")
        self._evaluators.add(peer)


class _Session:
    def __init__(self, client: GenerationClient, number: int, route: Route) -> None:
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
        self._running: tuple[Feed, trio.CancelScope] | None = None
        self._timeouts_s: dict[PeerID, float] = {}

    async def run(self) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch)
                while True:
                    await trio.sleep(_RENEW_S)
                    for stage, holders in enumerate(self._route.holders):
                        for peer in holders:
                            nursery.start_soon(self._notify, peer, self._hold_call(stage))
        self._client.close(self._number)
        async with trio.open_nursery() as nursery:
            for peer in self._asked:
                nursery.start_soon(self._notify, peer, ReleaseCall(session=self._number))

    async def feed(self, tokens: Sequence[int], targets: Sequence[int] = ()) -> int:
        """Update `output` or, with targets, `losses`. Return the step of the weights."""
        route = self._route
        swarm = self._client.swarm()
        if self.scope.deadline == math.inf:
            raise GenerationError("an earlier call of this session is still running")
        self.scope.deadline = math.inf
        self._tokens.extend(tokens)
        self._targets.extend(targets)
        if not tokens or len(self._targets) not in (0, len(self._tokens)):
            raise GenerationError("a session either generates, or scores at least two tokens")
        while route.position < len(self._tokens):
            if self.scope.cancel_called:
                raise GenerationError("the session was closed")
            match action := route.next(trio.current_time(), swarm, len(self._tokens)):
                case Feed():
                    await self._feed_stage(action)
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

    async def _feed_stage(self, feed: Feed) -> None:
        client = self._client
        inputs = self.output
        span = slice(feed.position, feed.position + feed.count)
        is_last = feed.stage == client.shapes.stages - 1
        if feed.stage == 0:
            chunk = self._tokens[span]
            (spec,) = client.shapes.inputs(0, feed.count)
            inputs = (WireTensor(spec, memoryview(chunk).cast("B")),)
        call = FeedCall(
            session=self._number,
            stage=feed.stage,
            weights=self._route.weights,
            position=feed.position,
            count=feed.count,
            targets=tuple(self._targets[span]) if is_last else (),
        )
        deadline_s = FEED_CEILINGS * client.deadlines.ceiling_s
        try:
            with trio.CancelScope() as scope:
                self._running = feed, scope
                self.output = await client.call(feed.peer, call, inputs, deadline_s=deadline_s)
                if call.targets:  # a replay replaces the earlier ones
                    self.losses[span] = array("f", bytes(self.output[0].data))
                self._route.fed(feed)
                return
            raise CallTimeoutError(feed.peer, GENERATE_SERVICE, self._timeout_s(feed.peer))
        except CALL_FAILURES as error:
            self._failed(feed.peer, error)
        finally:
            self._running = None

    async def _hold(self, stage: int, peer: PeerID) -> None:
        self._asked.add(peer)
        try:
            await self._client.call(peer, self._hold_call(stage), deadline_s=self._timeout_s(peer))
            self._route.held(stage, peer)
        except CALL_FAILURES as error:
            self._failed(peer, error)

    async def _watch(self) -> None:
        """Tell a slow replica from a silent one: its event loop answers while it computes."""
        while True:
            running = self._running
            await trio.sleep(_PROBE_S)
            if running is not None and running is self._running:
                feed, scope = running
                if not await self._notify(feed.peer, self._hold_call(feed.stage)):
                    scope.cancel()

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
