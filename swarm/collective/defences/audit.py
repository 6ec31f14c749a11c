"""The defence of a verified run: members sign their updates, and recompute each other's."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor

from murmura.protocols.collective.plan import member_name
from murmura.protocols.ids import PeerID
from murmura.protocols.status.collective import DefenceStatus
from murmura.swarm.collective.defences.base import Defence
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.collective.replica.verified import VerifiedLoop
from murmura.swarm.collective.verification.verifier import Verifier
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.resources import Resources


class Audit(Defence):
    """Connects a peer's inner loop to `swarm.collective.verification`."""

    def __init__(
        self,
        context: RunContext,
        resources: Resources,
        replica: Replica,
        loop: VerifiedLoop,
        verifier: Callable[..., Verifier] = Verifier,
    ) -> None:
        self._me = context.me
        self._compute = resources.compute
        self._loop = loop
        self._found: tuple[PeerID, ...] = ()
        run = context.run
        spec = replica.spec
        early = spec.early_share * spec.local_steps
        last = run.training.steps
        self.committer = verifier(
            run.phase_id,
            context.signer,
            context.verify,
            resources.caller,
            resources.codec,
            signed=context.folder / "signed",
            validators=run.security.validators,
            steps_min=lambda version: 0.0 if version >= last else early,
            steps_max=loop.steps_max,
            submitted=lambda: (replica.histories[0].hashes[0], loop.own.steps),
            recompute=self._recompute,
            proven=context.proven,
            judges=lambda: frozenset(filter(loop.is_judge, (self._me, *self._found))),
            used=self.used,
            young=lambda: loop.worked.is_young(run.security.probation),
            is_last=lambda version: version >= last,
        )

    def found(self, peers: tuple[PeerID, ...]) -> None:
        self._found = peers

    def is_used(self, peer: PeerID) -> bool:
        return self._loop.worked.is_used(member_name(peer))

    def weight(self, wanted: float) -> float:
        """Claim no more steps than were taken, because validators recompute them."""
        return float(max(1, min(wanted, self._loop.own.steps)))

    def used(self, members: Sequence[PeerID], stated: Sequence[float]) -> list[float]:
        return self._loop.worked.weights([member_name(peer) for peer in members], stated)

    def detail(self) -> DefenceStatus:
        return {"work_used": self.is_used(self._me)}

    async def _recompute(self, lineage_hash: bytes, peer: PeerID, steps: int) -> Tensor | None:
        """Recompute a peer's outer gradient, one job per step so that our own training continues."""
        replayed = await self._compute.run_own(self._loop.begin_again, lineage_hash, peer)
        if replayed is None:
            return None
        for _ in range(steps):
            await self._compute.run_own(replayed.train)
        return await self._compute.run_own(replayed.outcome)
