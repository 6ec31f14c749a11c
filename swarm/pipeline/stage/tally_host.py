"""Checks trainers' leases and answers their queries about the tally. It needs no loaded stage."""

from __future__ import annotations

from collections.abc import Callable

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.calls import ClaimCall, ClaimReply, SettleCall, SettleReply
from murmura.protocols.pipeline.consensus.member import Ledger
from murmura.protocols.pipeline.grants import Grant, Verifier
from murmura.protocols.pipeline.steps.tally import Attempt, Tally
from murmura.protocols.pipeline.steps.tally import Refusal as TallyRefusal
from murmura.protocols.pipeline.view import MICROBATCHES_MAX, pack_ids, unpack_ids
from murmura.swarm.pipeline.transfer.rpcs import CLAIM, SETTLE
from murmura.swarm.runtime.calls import Answer, Refusal


class TallyHost:
    """Answers `settle` and `claim` calls.

    It is used alone while a member downloads or builds its stage, so that claims need not wait.

    Args:
      grants: Verifies the trainers' grants.
      ledger: Returns the current ledger, which is replaced when the node is evicted.
    """

    def __init__(self, grants: Verifier, ledger: Callable[[], Ledger]) -> None:
        self._grants = grants
        self._ledger = ledger
        self.trainers: set[PeerID] = set()
        """The trainers that have presented a lease of the current step."""

    def answer_question(self, peer: PeerID, call: SettleCall | ClaimCall) -> Answer:
        """Answer a `settle` or `claim` call. Raises Refusal."""
        tally = self._tally_of(call.step)
        if isinstance(call, SettleCall):
            self._require_grant(peer, call.grant, call.step, bit_of(call.microbatch))
            settled = tally.settle(call.microbatch, Attempt(call.grant.generation, call.attempt))
            return SETTLE.answer(SettleReply(settled=settled.value, index=self._index()))
        self._require_grant(peer, call.grant, call.step, unpack_ids(call.ids))
        counted, pending = tally.claim(unpack_ids(call.ids), call.grant.generation)
        reply = ClaimReply(
            counted=pack_ids(counted), pending=pack_ids(pending), index=self._index()
        )
        return CLAIM.answer(reply)

    def _index(self) -> int:
        record = self._ledger().record
        return record.index if record is not None else 0

    def _tally_of(self, step: int) -> Tally:
        tally = self._ledger().tally
        if step != tally.step:
            raise Refusal(
                "step-passed" if step < tally.step else "step-ahead",
                f"this node works on step {tally.step}, not {step}",
            )
        return tally

    def _require_grant(self, peer: PeerID, grant: Grant | None, step: int, ids: int) -> None:
        """Raise Refusal unless a leader has leased these microbatches of the current step to this trainer."""
        problem = self._why_not_entitled(peer, grant, step, ids)
        if problem is not None:
            raise Refusal(problem.code, problem.reason, problem.retry_after_s)
        self.trainers.add(peer)

    def _why_not_entitled(
        self, peer: PeerID, grant: Grant | None, step: int, ids: int
    ) -> TallyRefusal | None:
        if grant is None or grant.step != step or not self._grants.is_signed(peer, grant):
            return TallyRefusal("bad-request", "counting a microbatch requires a lease")
        if self._ledger().record is None:
            return TallyRefusal("not-here", "this node knows no record yet", 0.25)
        return self._ledger().why_not_entitled(grant, ids)


def bit_of(microbatch: int) -> int:
    """Return the set of one microbatch. An out-of-range index is clamped to a bit in no lease, which avoids a huge integer."""
    return 1 << min(microbatch, MICROBATCHES_MAX)
