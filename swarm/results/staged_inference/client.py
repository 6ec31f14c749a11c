"""Gets next-token logits from the stages, following `Route`. Holds no weights."""

from __future__ import annotations

import math
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final

import torch
import trio
from torch import Tensor

from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.run import DeadlineSpec
from murmura.protocols.staged_inference.calls import (
    DRAFTS_MAX,
    IDLE_S,
    TOP_LOGITS,
    Call,
    FeedCall,
    Shapes,
)
from murmura.protocols.staged_inference.route import (
    GenerationError,
    Route,
    Swarm,
)
from murmura.swarm.results.staged_inference.rpcs import GENERATE
from murmura.swarm.results.staged_inference.session import ClientSession
from murmura.swarm.results.staged_inference.tensors import check_untrusted
from murmura.swarm.runtime.calls import (
    Answer,
    Caller,
    CallError,
    Refusal,
    WireTensor,
)
from murmura.swarm.runtime.calls.rpc import Response

ANSWERS_MAX: Final = 8
"""Maximum concurrent generation requests of one node."""


@dataclass(frozen=True, slots=True)
class Prediction:
    """The likeliest next tokens (int32), their logits (float32), and the step of the weights."""

    tokens: bytes
    logits: bytes
    step: int

    def dense(self, vocabulary: int) -> Tensor:
        """Return logits (vocabulary,) in which all other tokens are impossible."""
        return self.rows(vocabulary)[-1]

    def rows(self, vocabulary: int) -> Tensor:
        """Like `dense`, before each draft and at the end: (1 + drafts, vocabulary)."""
        top = min(TOP_LOGITS, vocabulary)
        tokens = torch.frombuffer(bytearray(self.tokens), dtype=torch.int32).view(-1, top)
        logits = torch.frombuffer(bytearray(self.logits), dtype=torch.float32).view(-1, top)
        return torch.full((len(tokens), vocabulary), -math.inf).scatter_(1, tokens.long(), logits)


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
        self._sessions: dict[int, ClientSession] = {}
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

    def open(
        self,
        *,
        pinned: bool = True,
        step: int | None = None,
        untuned: bool = False,
        interactive: bool = False,
    ) -> int:
        """Start a session and return its number. See `Route` for `pinned` and `untuned`.

        Args:
          step: Prefer the weights of this step, which another session holds.
          interactive: A person is waiting, so overtake training and compress as the run does.
        """
        swarm = self.swarm() if step is None else replace(self.swarm(), step=step)
        route = Route(self._me, swarm, self._rng, pinned=pinned, untuned=untuned)
        if len(self._sessions) >= ANSWERS_MAX:
            raise GenerationError(f"this node is generating {ANSWERS_MAX} answers", busy=True)
        number = self._rng.getrandbits(62)
        self._sessions[number] = ClientSession(self, number, route, interactive=interactive)
        assert self._nursery is not None
        self._nursery.start_soon(self._sessions[number].run)
        return number

    async def feed(self, number: int, tokens: Sequence[int]) -> Prediction:
        """Append tokens and predict the next. A failure closes the session."""
        with self._using(number, tokens) as session:
            return _prediction(await session.feed(tokens), session.output)

    async def verify(
        self, number: int, tokens: Sequence[int], *, drafts: int, discard: int
    ) -> Prediction:
        """Like `feed`, which an interactive session with drafts never uses.

        Args:
          drafts: Also predict each of this many final tokens.
          discard: First remove this many drafts of the previous call.
        """
        with self._using(number, tokens) as session:
            if not 0 <= drafts <= min(DRAFTS_MAX, len(tokens) - 1):
                raise GenerationError(f"at most {DRAFTS_MAX} drafts may follow a token")
            session.revise(discard)
            return _prediction(await session.feed(tokens, drafts=drafts), session.output)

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
    def _using(self, number: int, tokens: Sequence[int]) -> Iterator[ClientSession]:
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
    ) -> Response[bool]:
        """Return the checked reply. Raises one of CALL_FAILURES."""
        if peer == self._me:
            try:
                return GENERATE.response_untrusted(await self._serve_locally(peer, call, tensors))
            except Refusal as refusal:
                raise CallError(peer, refusal.reply.code, refusal.reply.reason) from refusal
        answer = await GENERATE.exchange(self._caller, peer, call, tensors, timeout_s=deadline_s)
        expected: tuple[TensorSpec, ...] = ()
        if isinstance(call, FeedCall):
            expected = self.shapes.outputs(
                call.stage,
                call.count,
                scored=bool(call.targets),
                coding=call.reply_as,
                drafts=call.drafts,
            )
        with self._caller.guard.blaming(peer):  # or the next stage would blame this node
            check_untrusted(answer.tensors, expected, self.shapes.vocabulary)
        return answer


def _prediction(step: int, output: Sequence[WireTensor]) -> Prediction:
    likeliest, logits = (bytes(tensor.data) for tensor in output)
    return Prediction(likeliest, logits, step)
