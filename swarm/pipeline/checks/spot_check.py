"""Spot checks: other replicas recompute a call, and a member whose result matches none of theirs is temporarily evicted.

One Byzantine or faulty machine can corrupt the whole model. Only the leader can evict a member, so its node checks some
of its own microbatches, 1% of the run's total. Replicas hold bit-identical state, so honest results differ only slightly
between machines.

This covers activations and their gradients. `gradient_check` covers the gradients of the parameters, and
`swarm.pipeline.audits` the stages with too few replicas.
"""

from __future__ import annotations

import dataclasses
import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

import trio
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.routing.trainer_events import AskStage
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.view import View
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.checks.comparison import FAR, REROUTED_TOKENS, Tolerance, deviation
from murmura.swarm.pipeline.transfer.boundary import Boundary
from murmura.swarm.pipeline.transfer.direct import EncodedTensor
from murmura.swarm.pipeline.transfer.shapes import input_spec, output_spec
from murmura.swarm.runtime.calls import CALL_FAILURES, Refusal, WireTensor
from murmura.swarm.runtime.hosting.compute import ComputeThread

log = logging.getLogger(__name__)

_SHARE: Final = 0.01
"""The fraction of all microbatches to check.

The leader multiplies it by the number of members, up to `_SHARE_MAX`, and applies that to its own microbatches.
"""
_SHARE_MAX: Final = 0.2
_SHARE_IN_DOUBT: Final = 0.5
"""The fraction checked after a wrong result."""
_STRIKES: Final = 2
"""This many wrong results are not an accident."""
_CALM: Final = 50
"""Strikes are forgotten after this many consecutive checks pass."""
_WAITING_MAX: Final = 4
_ASKED_MAX: Final = 3
"""The limit on other replicas queried per check."""
_DEADLINE_S: Final = 30.0
_FAR: Final = FAR

AskAgain: TypeAlias = Callable[[AskStage, Sequence[WireTensor]], Awaitable[EncodedTensor]]


@dataclass(frozen=True, slots=True)
class Answered:
    """A call's inputs, and the replica's result."""

    ask: AskStage
    sent: EncodedTensor
    made: EncodedTensor
    length: int = 0
    """As in `WorkCall`."""


class SpotChecker:
    """Checks one result at a time, and skips those that arrive meanwhile.

    Args:
      leads: Whether this node is currently the leader.
      ask_again: Repeats a call at another replica, without counting it.
      found_false: Called with a member whose result no other replica reproduces.
    """

    def __init__(
        self,
        run: RunSpec,
        me: PeerID,
        codec: ComputeThread,
        rng: random.Random,
        *,
        leads: Callable[[], bool],
        view: Callable[[], View],
        ask_again: AskAgain,
        found_false: Callable[[PeerID], None],
    ) -> None:
        self.share: float | None = None
        """Overrides the fraction of this node's microbatches to check, for tests."""
        self._run = run
        self._stages = pipeline_of(run).stages
        self._me = me
        self._codec = codec
        self._boundary = Boundary(run, codec)
        self._tolerance = Tolerance.of(run)
        self._rng = rng
        self._leads = leads
        self._view = view
        self._ask_again = ask_again
        self._found_false = found_false
        self._drawn: dict[int, bool] = {}
        """Microbatch of this step -> whether it is checked."""
        self._attempt: tuple[int, View] | None = None
        self._strikes: Counter[PeerID] = Counter()
        self._reported: set[PeerID] = set()
        """The members reported in this attempt at the step."""
        self._calm = 0
        self._to_do: trio.MemorySendChannel[Answered]
        self._to_do, self._answers = trio.open_memory_channel[Answered](_WAITING_MAX)

    def looks_at(self, step: int, microbatch: int) -> bool:
        """Return whether a microbatch is checked, so that its tensors must pass through this node. Others cannot predict this."""
        attempt = step, self._view()  # a repeated step is sampled again
        if attempt != self._attempt:
            self._attempt = attempt
            self._drawn = {}
            self._reported = set()
        if microbatch not in self._drawn:
            # With one member per stage, there is no replica to compare with.
            useful = self._leads() and len(self._view()) > self._stages
            self._drawn[microbatch] = useful and self._rng.random() < self._share_now()
        return self._drawn[microbatch]

    def _share_now(self) -> float:
        if self._strikes:
            return _SHARE_IN_DOUBT
        return min(_SHARE_MAX, _SHARE * len(self._view())) if self.share is None else self.share

    def note(self, answered: Answered) -> None:
        """Queue a replica's result if it is to be checked. The first stage returns no gradient, so there may be none."""
        if answered.made and self.looks_at(answered.ask.step, answered.ask.microbatch):
            try:
                self._to_do.send_nowait(answered)
            except trio.WouldBlock:
                log.debug("spot check skipped: microbatch=%d", answered.ask.microbatch)

    async def run(self) -> None:
        """Check the queued results until cancelled."""
        async for answered in self._answers:
            await self.look(answered)

    async def look(self, answered: Answered) -> None:
        """Have other replicas recompute a call, and give a strike to each member whose result differs."""
        odd = await self._odd_ones(answered)
        for peer in odd:
            self._strike(peer, answered.ask)
        self._calm = 0 if odd else self._calm + 1
        if self._calm >= _CALM:
            self._strikes.clear()

    def _strike(self, peer: PeerID, ask: AskStage) -> None:
        self._strikes[peer] += 1
        log.warning(
            "wrong result: peer=%s stage=%d step=%d kind=%s",
            peer,
            ask.stage,
            ask.step,
            ask.kind,
        )
        if self._strikes[peer] >= _STRIKES:
            del self._strikes[peer]
            # Checks continue until the eviction is committed, and must not count as a second offence.
            is_member = any(member.peer == peer for member in self._view().replicas(ask.stage))
            if is_member and peer not in self._reported:
                self._reported.add(peer)
                self._found_false(peer)

    async def _odd_ones(self, answered: Answered) -> list[PeerID]:
        """Return the members whose results differ from the others', or none if the check is inconclusive."""
        ask = answered.ask
        others = [m.peer for m in self._view().replicas(ask.stage) if m.peer != ask.peer]
        self._rng.shuffle(others)
        others.sort(key=lambda peer: peer != self._me)  # this node is trusted, so it comes first
        if not others:
            return []
        answers = {ask.peer: await self._tensor(answered, answered.made)}
        for peer in others[:_ASKED_MAX]:
            try:
                made = await self._again(answered, peer)
            except (*CALL_FAILURES, Refusal) as error:
                log.debug("spot check unanswered: peer=%s reason=%s", peer, error)
                continue  # most often the step is over
            answers[peer] = await self._tensor(answered, made)
        odd = await self._codec.run_own(_odd_ones, answers, self._me, self._tolerance)
        if odd is None:
            log.warning(
                "replicas disagree, and no majority identifies the faulty one: stage=%d", ask.stage
            )
        return odd or []

    async def _again(self, answered: Answered, peer: PeerID) -> EncodedTensor:
        asked = dataclasses.replace(answered.ask, peer=peer, count=False, deadline_s=_DEADLINE_S)
        return await self._ask_again(asked, answered.sent)

    async def _tensor(self, answered: Answered, made: EncodedTensor) -> Tensor | None:
        """Decode a result. Return None if it is invalid, which matches no other result."""
        spec_of = output_spec if answered.ask.kind == "forward" else input_spec
        spec = spec_of(self._run, answered.ask.stage, 1, answered.length)
        try:
            return await self._codec.run_own(
                self._boundary.unpack_untrusted, made, spec, "an answer"
            )
        except RemoteProtocolError:
            return None


def _odd_ones(
    answers: Mapping[PeerID, Tensor | None], me: PeerID, tolerance: Tolerance
) -> list[PeerID] | None:
    """Return the peers that differ from this node's result, or else from the majority's. Return None if there is neither."""
    judges = (me,) if me in answers else tuple(answers)
    for judge in judges:
        odd = [
            peer
            for peer, made in answers.items()
            if not _are_alike(answers[judge], made, tolerance.far, tolerance.far_tokens)
        ]
        if judge == me or 2 * len(odd) < len(answers):
            return odd
    return None


def _are_alike(
    one: Tensor | None, other: Tensor | None, far: float = _FAR, far_tokens: float = REROUTED_TOKENS
) -> bool:
    """The defaults suit any model without a coarse code."""
    return one is not None and other is not None and deviation(one, other, far_tokens) <= far
