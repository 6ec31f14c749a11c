"""Whether a member has computed what it has handed in and summed: recomputed, and compared with what it had signed."""

from __future__ import annotations

import functools
import hashlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Literal

from torch import Tensor

from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.verification.events import Check
from murmura.protocols.verification.messages import ChunkWanted, encode_message
from murmura.swarm.calls import CALL_FAILURES, Caller, WireTensor
from murmura.swarm.hosting.compute import ComputeThread
from murmura.swarm.tensors.wire import from_wire
from murmura.swarm.verification.kept import DOUBT, STEPS_WITHIN, SUM_TOLERANCE, TOLERANCE, Kept

log = logging.getLogger(__name__)

VERIFICATION_SERVICE: Final = "verification"
_CHUNK_S: Final = 30.0

Outcome = Literal["right", "wrong", "unknown"]


class Comparing:
    """One peer's, for all exchanges.

    Args:
      recompute: see `swarm.verification.verifier.Verifier`.
    """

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
        """Say whether a member has computed what it has handed in and summed, and where not."""
        count = len(kept.owned)
        if check.chunk is None:
            outcome = await self._compare_steps(kept, check, list(range(count)))
            if outcome[0] != "right":
                return outcome
            summed = kept.chunks_of(kept.members[check.member])
            return await self._compare_sums(kept, check, summed)
        if check.chunk < count:
            return await self._compare_steps(kept, check, [check.chunk])
        accused = {check.chunk - count} & set(kept.chunks_of(kept.members[check.member]))
        return await self._compare_sums(kept, check, sorted(accused))

    async def _compare_steps(
        self, kept: Kept, check: Check, chunks: Sequence[int]
    ) -> tuple[Outcome, int]:
        peer = kept.members[check.member]
        # What is accused must be here first: else anybody could have us compute for nothing.
        if check.chunk is not None and await self._find(kept, check, peer, check.chunk) is None:
            return "unknown", 0
        steps = kept.committed[peer].commitment.steps
        true = await self._recompute(kept.base, peer, steps)
        if true is None:
            return "unknown", 0
        within = _doubted(check) * TOLERANCE * max(1.0, steps / STEPS_WITHIN)
        outcome: Outcome = "right"
        for chunk in await self._codec.run_own(lambda: list(kept.others(peer, true, chunks))):
            found = await self._find(kept, check, peer, chunk)
            if found is None:
                outcome = "unknown"
                continue
            differs = functools.partial(kept.differs, chunk, found, true, within=within)
            if await self._codec.run_own(differs):
                return "wrong", chunk
        return outcome, 0

    async def _compare_sums(
        self, kept: Kept, check: Check, chunks: Sequence[int]
    ) -> tuple[Outcome, int]:
        within = _doubted(check) * SUM_TOLERANCE
        for chunk in chunks:
            used = kept.used()
            handed_in = [await self._find(kept, check, peer, chunk) for peer in used]
            vectors = [from_wire(found) for found in handed_in if found is not None]
            if len(vectors) < len(used):
                return "unknown", 0
            wrongly = functools.partial(kept.is_summed_wrongly, chunk, vectors, within=within)
            if await self._codec.run_own(wrongly):
                return "wrong", len(kept.owned) + chunk
        return "right", 0

    async def _find(self, kept: Kept, check: Check, peer: PeerID, chunk: int) -> WireTensor | None:
        """Return a chunk as a member has handed it in: from here, from who has summed it, from itself, or from who accuses."""
        if (found := kept.handed_in(peer, chunk)) is not None:
            return found
        owner, _ = kept.owned[chunk]
        wanted = encode_message(ChunkWanted(check.place, kept.members.index(peer), chunk))
        for holder in dict.fromkeys(filter(None, (owner, peer, check.witness))):
            if holder == self._me:
                continue
            try:
                answer = await self._caller.call(
                    holder, VERIFICATION_SERVICE, wanted, deadline_s=_CHUNK_S
                )
            except CALL_FAILURES as error:
                log.info("chunk not to be had: peer=%s reason=%s", holder, error)
                continue
            if answer.tensors and self._is_signed_chunk(kept, peer, chunk, answer.tensors[0]):
                kept.received[peer, chunk] = answer.tensors[0]
                return answer.tensors[0]
        return None

    def _is_signed_chunk(self, kept: Kept, peer: PeerID, chunk: int, data: WireTensor) -> bool:
        span = kept.owned[chunk][1]
        spec = TensorSpec("float32", (span.stop - span.start,))
        return data.spec == spec and hashlib.sha256(data.data).digest() == kept.hash_of(peer, chunk)


def _doubted(check: Check) -> float:
    """Return how much farther than a judge may find it something must be off, for us to accuse by ourselves."""
    return DOUBT if check.witness is None else 1.0
