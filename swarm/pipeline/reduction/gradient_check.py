"""A replica's check of the gradients and sums that it received, before it lets the step commit.

`protocols.pipeline.steps.screening` chooses what is recomputed. The choice is made after the other replicas
have delivered, so they cannot be honest only when checked.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import torch
import trio
from torch import Tensor

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.events import StartReduce
from murmura.protocols.pipeline.progress import RATE_MIN, reduce_bytes_max
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.steps.rejections import Rejection
from murmura.protocols.pipeline.steps.screening import Observed, Screening
from murmura.protocols.pipeline.view import View, ids_of
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.checks.recompute import Replay
from murmura.swarm.pipeline.checks.sketch import Sketcher
from murmura.swarm.pipeline.reduction.all_reduce import Reduction
from murmura.swarm.pipeline.stage.gradient import ReducedGradient
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.trainer.shell import TrainerShell
from murmura.swarm.pipeline.transfer.boundary import coding_error
from murmura.swarm.runtime.averaging.butterfly import part_slices
from murmura.swarm.runtime.hosting.compute import ComputeThread

log = logging.getLogger(__name__)

_TOLERANCE: Final = 0.5
"""Relative to the recomputed norm. Rounding to bfloat16 accumulates through all stages, in both directions."""
_AMPLIFICATION: Final = 2.0
"""Bounds how much one boundary's `coding_error` changes a gradient. Pretrained models reach 1.7."""
_PART_SHARE_MIN: Final = 0.05
"""A part with less of the whole gradient's norm is given the tolerance of this share."""


@dataclass(frozen=True, slots=True)
class _Sketches:
    """The sketches of one all-reduce. `own` and `sums` have a row per part, and `contributions` are to the part `mine`."""

    asked: StartReduce
    mine: int
    own: Tensor
    sums: Tensor
    contributions: Mapping[PeerID, Tensor]
    tolerance: float

    def observed(self, microbatches: int) -> list[Observed]:
        def compare(peer: PeerID, sketch: Tensor, part: int) -> Observed:
            is_sum = part != self.mine
            return Observed(
                peer=peer,
                is_sum=is_sum,
                microbatches=microbatches if is_sum else self.asked.counted[peer].bit_count(),
                norm=float(sketch.norm()),
                own_norm=float(self.own[part].norm()),
                cosine=float(torch.cosine_similarity(sketch, self.own[part], dim=0)),
            )

        found = [compare(peer, sketch, self.mine) for peer, sketch in self.contributions.items()]
        owners = enumerate(self.asked.group)
        return found + [compare(peer, self.sums[at], at) for at, peer in owners if at != self.mine]

    def mismatch(self, recomputed: Mapping[PeerID, Sequence[Tensor]]) -> Rejection | None:
        for peer, terms in sorted(recomputed.items()):
            if not _is_sum_of(self.contributions[peer], terms, self.mine, self.tolerance):
                return Rejection(peer)
        if recomputed.keys() == self.contributions.keys():
            terms = [self.own, *(term for each in recomputed.values() for term in each)]
            for part, peer in enumerate(self.asked.group):
                if part != self.mine and not _is_sum_of(
                    self.sums[part], terms, part, self.tolerance
                ):
                    return Rejection(peer, of_sum=True)
        return None


def _tolerance(run: RunSpec) -> float:
    """The errors of rounding and of each boundary's code are independent."""
    boundaries = pipeline_of(run).stages - 1
    return math.hypot(_TOLERANCE, _AMPLIFICATION * coding_error(run) * math.sqrt(boundaries))


def _is_sum_of(sketch: Tensor, terms: Sequence[Tensor], part: int, tolerance: float) -> bool:
    stacked = torch.stack(list(terms))
    total = stacked[:, part].sum(dim=0)
    # Terms may cancel, but their rounding errors do not.
    scale = max(total.norm(), stacked[:, part].norm(), _PART_SHARE_MIN * stacked.norm())
    return bool((sketch - total).norm() <= tolerance * scale)


def _all_agree(sketches: Sequence[Tensor], tolerance: float) -> bool:
    first = sketches[0]
    return all((other - first).norm() <= tolerance * first.norm() for other in sketches)


class GradientCheck:
    """Runs this node's all-reduces and checks their results."""

    def __init__(
        self,
        me: PeerID,
        reduction: Reduction,
        shell: TrainerShell,
        compute: ComputeThread,
        rng: random.Random,
        *,
        view: Callable[[], View],
    ) -> None:
        self.recomputed = 0
        """The number of all-reduces for which gradients were recomputed."""
        self.rejected = 0
        self.me = me
        self._reduction = reduction
        self._shell = shell
        self._compute = compute
        self._rng = rng
        self._view = view
        self._screenings: dict[int, Screening] = {}
        self._previous: StartReduce | None = None

    async def reduce(
        self, asked: StartReduce, gradient: Tensor, hosted: HostedStage | None
    ) -> ReducedGradient | Rejection:
        """Like `Reduction.reduce`. `hosted` is None while the stage loads; it then checks nothing."""
        if hosted is None or len(asked.group) == 1:
            return await self._reduction.reduce(asked, gradient)
        view = self._view()
        microbatches = pipeline_of(hosted.run).microbatches
        sketcher = Sketcher(self._rng.getrandbits(62))
        parts = part_slices(len(gradient), len(asked.group))
        received: dict[PeerID, Tensor] = {}

        def note(peer: PeerID, chunk: Tensor, start: int) -> None:
            received[peer] = sketcher.of(chunk, start) + received.get(peer, 0.0)

        reduced = await self._reduction.reduce(asked, gradient, note)

        def measure() -> tuple[_Sketches, list[Observed], float]:
            own = sketcher.of_parts(gradient, parts)
            sums = microbatches * sketcher.of_parts(reduced.mean, parts)
            mine = asked.group.index(self.me)
            sketches = _Sketches(asked, mine, own, sums, received, _tolerance(hosted.run))
            return sketches, sketches.observed(microbatches), float(own.norm())

        sketches, observed, own_norm = await self._compute.run_own(measure)
        await trio.lowlevel.checkpoint_if_cancelled()
        screening = self._screenings.setdefault(hosted.stage, Screening(self._rng))
        screening.begin(asked.step, own_norm, asked.counted.get(self.me, 0).bit_count())
        replay = Replay(
            me=self.me,
            step=asked.step,
            view=view,
            hosted=hosted,
            trainer=self._shell,
            compute=self._compute,
            sketcher=sketcher,
            parts=parts,
        )
        rejection = await self._check(screening, sketches, observed, replay)
        self._previous = asked
        if rejection is None:
            return reduced
        self.rejected += 1
        log.warning(
            "gradient rejected, the stage repeats the step: step=%d stage=%d peer=%s",
            asked.step,
            hosted.stage,
            rejection.accused or "unknown",
        )
        return rejection

    def _is_retry(self, step: int, view: View) -> bool:
        """Return whether this member was fenced after reducing this step."""
        before = self._previous
        member = view.find(self.me)
        return bool(before and member and before.step == step and member.since >= before.index)

    async def _check(
        self, screening: Screening, sketches: _Sketches, observed: list[Observed], replay: Replay
    ) -> Rejection | None:
        peers: list[PeerID] = []
        rejection = None
        if not sketches.contributions:  # the sums must equal the local gradient
            rejection = await self._compute.run_own(sketches.mismatch, {})
        elif (
            self._shell.dataset_at(replay.step) is None or replay.hosted.version != replay.step - 1
        ):
            excessive = screening.excessive(observed, lenient=True)
            rejection = Rejection(excessive[0].peer, excessive[0].is_sum) if excessive else None
        elif peers := screening.to_recompute(
            observed, members=len(replay.view), is_retry=self._is_retry(replay.step, replay.view)
        ):
            self.recomputed += 1
            rejection = Rejection()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._report_progress, nursery.cancel_scope)
                rejection = await self._recompute(sketches, peers, replay)
                nursery.cancel_scope.cancel()
            if rejection == Rejection() and not screening.excessive(observed):
                rejection = None
        if rejection is None:
            screening.accepted(observed, recomputed=bool(peers))
        return rejection

    async def _report_progress(self, check: trio.CancelScope) -> None:
        """Keep the leader waiting, and end the check when it would wait no longer."""
        while self._reduction.progress_bytes < reduce_bytes_max(self._shell.run):
            self._reduction.progress_bytes += RATE_MIN
            await trio.sleep(1.0)
        check.cancel()

    async def _recompute(
        self, sketches: _Sketches, peers: Sequence[PeerID], replay: Replay
    ) -> Rejection | None:
        """Return None if everything matches, or else a rejection. It accuses no peer if the check is inconclusive."""
        recomputed = {}
        for peer in peers:
            ids = ids_of(sketches.asked.counted[peer])
            terms = await replay.sketches([(index, route) for route, index in enumerate(ids)])
            if terms is None:
                return Rejection()
            recomputed[peer] = terms
        rejection = await self._compute.run_own(sketches.mismatch, recomputed)
        # A faulty replica of another stage gives an honest one wrong inputs.
        control = await replay.sketches([(ids[0], route) for route in range(replay.routes)])
        if control is None or not await self._compute.run_own(
            _all_agree, control, sketches.tolerance / 2
        ):
            return Rejection()
        return rejection
