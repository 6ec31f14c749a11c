"""Spot checks: other replicas recompute a call, and a member whose result matches none of theirs is temporarily evicted.

One Byzantine or faulty machine can corrupt the whole model. Only the leader can evict a member, so its node checks some
of its own microbatches, 1% of the run's total. Replicas hold bit-identical state, so honest results differ only slightly
between machines.

This covers activations and their gradients. `gradient_check` covers the gradients of the parameters.
"""

from __future__ import annotations

import dataclasses
import logging
import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

import trio
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.trainer_events import AskStage
from murmura.protocols.pipeline.view import View
from murmura.protocols.run import RunSpec
from murmura.swarm.calls import CALL_FAILURES, Refusal, WireTensor
from murmura.swarm.hosting.compute import ComputeThread
from murmura.swarm.pipeline.boundary import Boundary
from murmura.swarm.pipeline.direct_transfer import EncodedTensor
from murmura.swarm.pipeline.shapes import input_spec, output_spec

log = logging.getLogger(__name__)

_SHARE: Final = 0.01
"""Of all microbatches: of the leader's own as many times more as there are members, but no more than `_SHARE_MAX`."""
_SHARE_MAX: Final = 0.2
_SHARE_IN_DOUBT: Final = 0.5
"""After somebody was wrong once."""
_STRIKES: Final = 2
"""Wrong so often, it is no accident."""
_CALM: Final = 50
"""After so many looks at which all was well, what was seen before is forgotten."""
_WAITING_MAX: Final = 4
_ASKED_MAX: Final = 3
"""Other replicas."""
_DEADLINE_S: Final = 30.0
_FAR: Final = 0.2
"""Of the length of a vector. Machines that compute in bfloat16 are within a twentieth."""
_FAR_TOKENS_MAX: Final = 0.02
"""The share of tokens that may be far off: rounding can send a token to another expert."""
_SMALL_TOKEN: Final = 0.25
"""Of the mean norm. Smaller tokens, such as gradients near zero loss, get the tolerance of this size."""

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
        """Of our own microbatches, where a test wants another one."""
        self._run = run
        self._stages = pipeline_of(run).stages
        self._me = me
        self._codec = codec
        self._boundary = Boundary(run, codec)
        self._rng = rng
        self._leads = leads
        self._view = view
        self._ask_again = ask_again
        self._found_false = found_false
        self._drawn: dict[int, bool] = {}
        """Microbatch of the step -> whether it is looked at."""
        self._attempt: tuple[int, View] | None = None
        self._strikes: Counter[PeerID] = Counter()
        self._reported: set[PeerID] = set()
        """In this attempt."""
        self._calm = 0
        self._to_do: trio.MemorySendChannel[Answered]
        self._to_do, self._answers = trio.open_memory_channel[Answered](_WAITING_MAX)

    def looks_at(self, step: int, microbatch: int) -> bool:
        """Tell whether the tensors of a microbatch have to come by here. Nobody else can foresee it."""
        attempt = step, self._view()  # a step that is repeated gets new draws
        if attempt != self._attempt:
            self._attempt, self._drawn, self._reported = attempt, {}, set()
        if microbatch not in self._drawn:
            # Where each stage has one member there is nobody to ask.
            useful = self._leads() and len(self._view()) > self._stages
            self._drawn[microbatch] = useful and self._rng.random() < self._share_now()
        return self._drawn[microbatch]

    def _share_now(self) -> float:
        if self._strikes:
            return _SHARE_IN_DOUBT
        return min(_SHARE_MAX, _SHARE * len(self._view())) if self.share is None else self.share

    def note(self, answered: Answered) -> None:
        """A replica has answered. There may be nothing to compare: the first stage returns no gradient."""
        if answered.made and self.looks_at(answered.ask.step, answered.ask.microbatch):
            try:
                self._to_do.send_nowait(answered)
            except trio.WouldBlock:
                log.debug("spot check skipped: microbatch=%d", answered.ask.microbatch)

    async def run(self) -> None:
        """Look at what comes, until cancelled."""
        async for answered in self._answers:
            await self.look(answered)

    async def look(self, answered: Answered) -> None:
        """Have it computed again, and draw the consequences."""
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
            *(peer, ask.stage, ask.step, ask.kind),
        )
        if self._strikes[peer] >= _STRIKES:
            del self._strikes[peer]
            # Checks continue until the eviction is committed, and must not count as a second offence.
            is_member = any(member.peer == peer for member in self._view().replicas(ask.stage))
            if is_member and peer not in self._reported:
                self._reported.add(peer)
                self._found_false(peer)

    async def _odd_ones(self, answered: Answered) -> list[PeerID]:
        """Name those whose answers are not what the others say; nobody where that cannot be told."""
        ask = answered.ask
        others = [m.peer for m in self._view().replicas(ask.stage) if m.peer != ask.peer]
        self._rng.shuffle(others)
        others.sort(key=lambda peer: peer != self._me)  # whom we trust comes first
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
        odd = await self._codec.run_own(_odd_ones, answers, self._me)
        if odd is None:
            log.warning(
                "replicas disagree, and no majority identifies the faulty one: stage=%d", ask.stage
            )
        return odd or []

    async def _again(self, answered: Answered, peer: PeerID) -> EncodedTensor:
        asked = dataclasses.replace(answered.ask, peer=peer, count=False, deadline_s=_DEADLINE_S)
        return await self._ask_again(asked, answered.sent)

    async def _tensor(self, answered: Answered, made: EncodedTensor) -> Tensor | None:
        """Return what was made; None when it is no such tensor, which is none of the others' either."""
        spec_of = output_spec if answered.ask.kind == "forward" else input_spec
        spec = spec_of(self._run, answered.ask.stage, 1, answered.length)
        try:
            return await self._codec.run_own(
                self._boundary.unpack_untrusted, made, spec, "an answer"
            )
        except RemoteProtocolError:
            return None


def _odd_ones(answers: Mapping[PeerID, Tensor | None], me: PeerID) -> list[PeerID] | None:
    """Compare with our own answer, or with one that more than half agree with; None when there is none."""
    judges = (me,) if me in answers else tuple(answers)
    for judge in judges:
        odd = [peer for peer, made in answers.items() if not _are_alike(answers[judge], made)]
        if judge == me or 2 * len(odd) < len(answers):
            return odd
    return None


def _are_alike(one: Tensor | None, other: Tensor | None) -> bool:
    if one is None or other is None:
        return False
    longest = max(float(one.norm()), float(other.norm()))
    if not float((one - other).norm()) <= _FAR * longest < math.inf:
        return False
    # The first token of a pretrained model can outweigh all others together.
    norms = one.norm(dim=-1).maximum(other.norm(dim=-1))
    far = (one - other).norm(dim=-1) > _FAR * norms.clamp(min=_SMALL_TOKEN * norms.mean())
    return float(far.float().mean()) <= _FAR_TOKENS_MAX
