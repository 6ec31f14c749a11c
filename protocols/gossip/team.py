"""A gossip peer as a member of a team. The core shows it every event, and asks it what to train.

| stage | until |
|---|---|
| training | the team's work is done (`work`) |
| gathering | the neighbours' last models have arrived and are averaged, or they are late |
| agreeing | it has settled on a model (`agreement`) |
| final | the members turn out to hold another one |
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from murmura.protocols.core import ContactsFound, PeerDown, Received, Send, Trained
from murmura.protocols.gossip.agreement import STRAGGLERS_S, Agreement
from murmura.protocols.gossip.catching_up import LEAD_MIN
from murmura.protocols.gossip.events import (
    Averaged,
    AverageModels,
    DropModel,
    FinalFailed,
    FinalFetched,
    FinalStored,
    GossipEffect,
    GossipEvent,
    ModelArrived,
    ModelProposed,
    ProposeModel,
    StoreFinal,
)
from murmura.protocols.gossip.messages import Leaving, MemberProgress
from murmura.protocols.gossip.neighbourhood import Neighbourhood
from murmura.protocols.gossip.roster import REPORT_EVERY_S, Roster
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.gossip.work import DividedWork, OwnWork
from murmura.protocols.ids import PeerID

_ENDING_TICK_S: Final = 1.0
_PATIENCE_S: Final = 20.0
_PARAMETERS_PER_S: Final = 250_000
"""An exact download over a slow link."""
_RETURNING_S: Final = 60.0
"""For this long after its start, a peer follows even a single member, as a new peer would."""


class Team:
    """See `Gossip` for the arguments."""

    def __init__(
        self,
        own: PeerID,
        spec: GossipSpec,
        neighbourhood: Neighbourhood,
        *,
        seed: int,
        epoch: int,
        steps: int,
        batch: int,
        parameters: int,
        trained: int,
        confirmed: bool,
        owner: Callable[[], PeerID | None] = lambda: None,
    ) -> None:
        self._neighbourhood = neighbourhood
        self._epoch = epoch
        self._steps = steps
        self.lag_max = min(LEAD_MIN, steps // 10)
        """A model that is more steps behind is stale."""
        self.roster = Roster(own, seed=seed, owner=owner)
        self.divided = (
            DividedWork(self.roster, spec.recipe, steps=steps, batch=batch) if spec.recipe else None
        )
        self.work = self.divided or OwnWork(self.roster, steps=steps, lead_max=spec.lead_max)
        self._skip_to(trained)
        self._patience_s = _PATIENCE_S + parameters / _PARAMETERS_PER_S
        self.agreement = Agreement(
            self.roster,
            patience_s=self._patience_s,
            confirmed=confirmed and self.is_over,
        )
        self._is_resumed = trained > 0
        self._has_trained = False
        self._started_s = math.inf
        self._rejoin_at_s = -math.inf
        self._averaging: tuple[PeerID, ...] = ()
        self._gathered: set[PeerID] = set()
        """Neighbours whose last model has arrived."""
        self._finished_s = math.inf
        self._accepted: int | None = None
        """The handle of a fetched model, until it has replaced ours."""
        self._stored = b""
        self._is_stored_confirmed = False
        self._sequence = 0
        self._reported: object = None
        self._report_at_s = -math.inf
        self.wake_at_s = math.inf

    @property
    def step(self) -> int:
        return self.work.position // self.work.per_step

    @property
    def is_over(self) -> bool:
        return self.work.position >= self.work.total

    @property
    def final(self) -> bool:
        """Whether our model is the agreed one, and is stored."""
        is_stored = bool(self._stored) and self._stored == self.agreement.root
        return is_stored and self.agreement.settled and self._accepted is None

    @property
    def takes_models(self) -> bool:
        """A peer that only loaded or fetched a finished model must keep it as it is."""
        return self._has_trained and not self.agreement.root and self._accepted is None

    @property
    def has_newcomer(self) -> bool:
        """Whether a neighbour may be waiting for a first model: until then, it does not report."""
        return not self._neighbourhood.current.keys() <= self.roster.live.keys()

    @property
    def is_late(self) -> bool:
        """Whether a member has settled on a final model while this peer has none."""
        settled = (member.report.settled for member in self.roster.trusted.values())
        return not self.agreement.root and any(settled)

    def _skip_to(self, step: int) -> None:
        self.work.skip_to(step * self.work.per_step)

    # --- events ---

    def observe(self, event: GossipEvent) -> list[GossipEffect]:
        """Take an event before the core does."""
        match event:
            case ContactsFound(_, peers) if self.roster.found(peers):
                self._reported = None
                if self.divided:
                    self.divided.tally.forget_departed()
            case PeerDown(_, peer) | Received(_, peer, Leaving()):
                self.roster.live.pop(peer, None)
            case Received(now_s, peer, MemberProgress() as report):
                self._hear(now_s, peer, report)
            case Trained(now_s) if event.loss is not None or not self.divided:
                self._has_trained = True
                self.work.trained(now_s)
            case ModelArrived(_, peer, push) if peer in self.roster.peers:
                if not event.finite:
                    self.roster.judge(peer, is_sound=False)
                elif push.trained >= self._steps:
                    self._gathered.add(peer)
            case Averaged(_, _, refused):
                self._averaged(refused)
            case ModelProposed(now_s, _, root, handle):
                self.agreement.hold(now_s, root)
                if handle is not None:
                    self._accepted = None
            case FinalFetched(_, handle):
                if not self.agreement.accepts(event, self.step):
                    return [DropModel(handle)]
                self._accepted = handle
                self._skip_to(self._steps)
            case FinalFailed(now_s):
                self.agreement.failed(now_s)
            case FinalStored(_, confirmed):
                self._stored = self.agreement.root
                self._is_stored_confirmed = confirmed
        return []

    def _hear(self, now_s: float, peer: PeerID, report: MemberProgress) -> None:
        """A report for another length is from before or after an amendment."""
        if peer not in self.roster.peers or report.total != self.work.total:
            return
        if peer not in self.roster.live:
            self._reported = None  # it may have missed ours
        samples = self.roster.hear(now_s, peer, report)
        if samples is None or self.divided is None:
            return
        self.divided.chunks.claimed(peer, report.chunks)
        if self._sequence:  # we have a model, which this work can reach
            is_neighbour = peer in self._neighbourhood.current
            self.divided.tally.claimed(
                peer, samples, position=report.position, is_neighbour=is_neighbour
            )

    def _averaged(self, refused: tuple[PeerID, ...]) -> None:
        for peer in self._averaging:
            self.roster.judge(peer, is_sound=peer not in refused)
            if self.divided and peer not in refused:
                self.divided.tally.averaged(peer)

    # --- between two jobs of the core ---

    def catch_up(self, now_s: float) -> bool:
        """Follow most others if they are ahead. Return whether that requires one of their models."""
        self._started_s = min(self._started_s, now_s)
        position = self.work.position_of_others
        if position <= self.work.position or self.agreement.is_fetching:
            return False
        has_witnesses = len(self.roster.live) > 1 or self.roster.owner() in self.roster.trusted
        is_returning = self._is_resumed and now_s < self._started_s + _RETURNING_S
        is_far = position // self.work.per_step > self.step + self.lag_max
        if is_far and now_s >= self._rejoin_at_s:
            return has_witnesses or is_returning
        if has_witnesses and not (is_far and position == self.work.total):
            self.work.skip_to(position)
        return False

    def has_finished_without_us(self, now_s: float) -> bool:
        """Tell a halted peer whether to ask for a final model. One member's claim is not enough."""
        reports = (member.report for member in self.roster.live.values())
        return now_s >= self._rejoin_at_s and sum(report.settled for report in reports) > 1

    def joined(self, now_s: float, step: int) -> None:
        """Note the end of a search for a model, after which ours is that of `step`."""
        self._skip_to(step)
        self._rejoin_at_s = now_s + _RETURNING_S

    def weigh(self, average: AverageModels) -> AverageModels:
        """Note an average that begins, and weight its models by their senders' work."""
        self._averaging = tuple(peer for peer, _ in average.models)
        if self.divided is None:
            return average
        return replace(average, weights=tuple(map(self.divided.tally.weight, self._averaging)))

    def gathers(self, now_s: float) -> bool:
        """Tell whether a finished peer should wait for more of its neighbours' last models."""
        self._finished_s = min(self._finished_s, now_s)
        missing = self._neighbourhood.current.keys() - self._gathered
        waits_s = [
            self._patience_s if member.report.position == self.work.total else STRAGGLERS_S
            for peer, member in self.roster.trusted.items()
            if peer in missing and not member.report.root
        ]
        return now_s < self._finished_s + max(waits_s, default=0.0)

    def final_job(self, sequence: int) -> ProposeModel | StoreFinal | None:
        """Return the job after the last average. A proposal becomes the snapshot `sequence`."""
        agreement = self.agreement
        if self._accepted is not None or not agreement.root:
            return ProposeModel(sequence, self._accepted)
        is_new = self._stored != agreement.root
        if agreement.settled and (is_new or agreement.confirmed != self._is_stored_confirmed):
            return StoreFinal(is_new=is_new, confirmed=agreement.confirmed)
        return None

    # --- after each event, while the peer has a usable model ---

    def agree(self, now_s: float) -> list[GossipEffect]:
        self.roster.forget_silent(now_s)
        if self._accepted is not None or (self.is_over and not self.agreement.root):
            return []
        may_confirm = self._has_trained or self._is_resumed
        fetch = self.agreement.decide(
            now_s, self._report(), step=self.step, may_confirm=may_confirm
        )
        return [fetch] if fetch else []

    def reports(self, now_s: float) -> list[GossipEffect]:
        """Report news at once, and otherwise show that we are alive."""
        report = self._report()
        news = self.work.milestone, self.is_over, report.root, report.settled, report.confirmed
        is_due = news != self._reported or now_s >= self._report_at_s
        if is_due:
            self._reported = news
            self._report_at_s = now_s + REPORT_EVERY_S
            self._sequence += 1
        is_ending = self.is_over and not self.final
        self.wake_at_s = min(self._report_at_s, now_s + _ENDING_TICK_S if is_ending else math.inf)
        return [Send(peer, report) for peer in self.roster.peers if is_due]

    def _report(self) -> MemberProgress:
        root = self.agreement.root
        return MemberProgress(
            epoch=self._epoch,
            sequence=self._sequence,
            total=self.work.total,
            position=self.work.position,
            samples=self.work.samples,
            chunks=tuple(self.divided.chunks.held) if self.divided else (),
            root=root,
            settled=bool(root) and self.agreement.settled,
            confirmed=bool(root) and self.agreement.confirmed,
        )
