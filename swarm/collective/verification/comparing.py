"""Recomputes a member's submission and partial sums, and compares them with what it signed."""

from __future__ import annotations

import functools
import hashlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

from torch import Tensor

from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.verification.audit import KEPT_MAX
from murmura.protocols.verification.events import Check, Outcome
from murmura.protocols.verification.messages import (
    MESSAGES,
    ChunkWanted,
    Committed,
)
from murmura.protocols.wire.formats import NIL
from murmura.swarm.collective.verification.kept import (
    DOUBT,
    STEPS_WITHIN,
    SUM_TOLERANCE,
    TOLERANCE,
    Kept,
)
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, WireTensor
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.tensors.wire import from_wire, to_wire

log = logging.getLogger(__name__)

VERIFICATION_SERVICE: Final = "verification"
VERIFICATION: Final = Rpc(VERIFICATION_SERVICE, MESSAGES, NIL, timeout_s=30.0)
COMMITMENT: Final = VERIFICATION.replying(MESSAGES.only(Committed))


@dataclass(slots=True)
class _Inquiry:
    """The state of one check."""

    kept: Kept
    check: Check
    vectors: dict[PeerID, Tensor | None] = field(default_factory=dict)
    """Recomputed vectors, by member."""
    failed: set[PeerID] = field(default_factory=set)
    """Holders that are not asked again."""
    missing: Outcome = "unclear"
    """What a missing input means: "withheld" once the member has failed to provide one in time."""

    @property
    def member(self) -> PeerID:
        return self.kept.members[self.check.member]


class Comparing:
    """Runs one peer's checks for all exchanges. See `verifier.Verifier` for `recompute`."""

    def __init__(
        self,
        me: PeerID,
        caller: Caller,
        codec: ComputeThread,
        recompute: Callable[[bytes, PeerID, int], Awaitable[Tensor | None]],
    ) -> None:
        self._me = me
        self._caller = caller
        self._codec = codec
        self._recompute = recompute

    async def outcome(self, kept: Kept, check: Check) -> tuple[Outcome, int]:
        """Return whether a member's submission and sums are correct, and where they are not."""
        inquiry = _Inquiry(kept, check)
        count = len(kept.owned)
        # Sums come first: they need no recomputation, so their inputs are requested early.
        chunks = [*(count + chunk for chunk in kept.chunks_of(inquiry.member)), *range(count)]
        if check.chunk is not None:
            accused = [check.chunk] if check.chunk in chunks else []
            # Get the accused data first, or any peer could make us recompute for nothing.
            if accused and not await self._has_inputs(inquiry, check.chunk):
                return "unknown", 0
            chunks = list(dict.fromkeys(accused + chunks)) if check.whole else accused
        outcomes: set[Outcome] = set()
        for chunk in chunks:
            compare = self._compare_steps if chunk < count else self._compare_sum
            outcome = await compare(inquiry, chunk % count)
            if outcome == "wrong":
                return outcome, chunk
            outcomes.add(outcome)
        inconclusive: tuple[Outcome, ...] = ("withheld", "unclear", "unknown")
        return next((outcome for outcome in inconclusive if outcome in outcomes), "right"), 0

    async def _has_inputs(self, inquiry: _Inquiry, accused: int) -> bool:
        is_sum, chunk = divmod(accused, len(inquiry.kept.owned))
        for peer in inquiry.kept.used() if is_sum else [inquiry.member]:
            if await self._find(inquiry, peer, chunk) is None:
                return False
        return True

    async def _compare_steps(self, inquiry: _Inquiry, chunk: int) -> Outcome:
        kept = inquiry.kept
        peer = inquiry.member
        true = await self._recomputed(inquiry, peer)
        if true is None:
            return "unknown"
        if await self._is_identical(kept, peer, chunk, true):
            return "right"
        found = await self._find(inquiry, peer, chunk)
        if found is None:
            return inquiry.missing
        within = TOLERANCE * max(1.0, kept.committed[peer].commitment.steps / STEPS_WITHIN)
        differs = functools.partial(kept.differs, chunk, found, true)
        return await self._codec.run_own(_graded, differs, within)

    async def _compare_sum(self, inquiry: _Inquiry, chunk: int) -> Outcome:
        vectors = []
        for peer in inquiry.kept.used():
            found = await self._find(inquiry, peer, chunk)
            if found is None:
                found = await self._reconstruct(inquiry, peer, chunk)
            if found is None:
                return inquiry.missing
            vectors.append(from_wire(found))
        differs = functools.partial(inquiry.kept.is_summed_wrongly, chunk, vectors)
        return await self._codec.run_own(_graded, differs, SUM_TOLERANCE)

    async def _recomputed(self, inquiry: _Inquiry, peer: PeerID) -> Tensor | None:
        if peer not in inquiry.vectors:
            steps = inquiry.kept.committed[peer].commitment.steps
            inquiry.vectors[peer] = await self._recompute(inquiry.kept.base, peer, steps)
        return inquiry.vectors[peer]

    async def _is_identical(self, kept: Kept, peer: PeerID, chunk: int, vector: Tensor) -> bool:
        return not await self._codec.run_own(lambda: list(kept.others(peer, vector, [chunk])))

    async def _reconstruct(self, inquiry: _Inquiry, peer: PeerID, chunk: int) -> WireTensor | None:
        """Recompute a missing input. If it has the signed hash, keep it for the other judges."""
        kept = inquiry.kept
        true = await self._recomputed(inquiry, peer)
        if true is None or not await self._is_identical(kept, peer, chunk, true):
            return None
        found = await self._codec.run_own(lambda: to_wire(true[kept.owned[chunk][1]].clone()))
        kept.received[peer, chunk] = found
        return found

    async def _find(self, inquiry: _Inquiry, peer: PeerID, chunk: int) -> WireTensor | None:
        """Fetch a submitted chunk from local storage, the accuser, its sender or its owner."""
        kept = inquiry.kept
        check = inquiry.check
        if (found := kept.submitted(peer, chunk)) is not None:
            return found
        wanted = ChunkWanted(check.place, kept.members.index(peer), chunk)
        # The member under audit has a motive to stall, so it is asked last.
        obliged = sorted({peer, kept.owned[chunk][0]}, key=lambda holder: holder == inquiry.member)
        is_accused = check.chunk is not None and check.chunk % len(kept.owned) == chunk
        for holder in (check.witness if is_accused else None, *obliged):
            if holder is None or holder == self._me or holder in inquiry.failed:
                continue
            in_time = kept.age < KEPT_MAX  # a later round may have replaced the exchange there
            found = await self._request(holder, wanted)
            if found is not None and self._is_signed_chunk(kept, peer, chunk, found):
                kept.received[peer, chunk] = found
                return found
            inquiry.failed.add(holder)
            if holder == inquiry.member and in_time:
                inquiry.missing = "withheld"
        return None

    async def _request(self, holder: PeerID, wanted: ChunkWanted) -> WireTensor | None:
        try:
            answer = await VERIFICATION.exchange(self._caller, holder, wanted)
        except CALL_FAILURES as error:
            log.info("chunk unavailable: peer=%s reason=%s", holder, error)
            return None
        return answer.tensors[0] if answer.tensors else None

    def _is_signed_chunk(self, kept: Kept, peer: PeerID, chunk: int, data: WireTensor) -> bool:
        span = kept.owned[chunk][1]
        spec = TensorSpec("float32", (span.stop - span.start,))
        return data.spec == spec and hashlib.sha256(data.data).digest() == kept.hash_of(peer, chunk)


def _graded(differs: Callable[..., bool], tolerance: float) -> Outcome:
    """Leave a band between right and wrong, so that honest machines never contradict each other."""
    if not differs(within=tolerance):
        return "right"
    return "wrong" if differs(within=DOUBT * tolerance) else "unclear"
