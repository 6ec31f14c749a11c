"""This peer's share of the current plan, and how far it has got with it."""

from __future__ import annotations

from murmura.protocols.collective.adaptive.data_wait import DataWait
from murmura.protocols.collective.adaptive.local_work import LocalWork
from murmura.protocols.collective.events import StepWork, TrainStep
from murmura.protocols.collective.plan import Plan, Share, member_name
from murmura.protocols.collective.planner import first_plan, is_open_ended
from murmura.protocols.collective.recipe import Budget
from murmura.protocols.collective.state import PeerState


class Assignment:
    """A run with a recipe has one fragment, whose state includes the plan.

    Args:
      first_step: where the run starts.
      is_streamed: see `DataWait`.
    """

    def __init__(
        self, state: PeerState, budget: Budget, *, first_step: int, is_streamed: bool
    ) -> None:
        self._state = state
        (self.fragment,) = state.fragments
        self.budget = budget
        self.name = member_name(state.own)
        self.work = LocalWork()
        self.data = DataWait(is_streamed=is_streamed)
        self.first_plan = first_plan(budget, first_step)
        is_for_one = state.spec.peers_to_start == 1 and not state.options.is_amended
        self.has_lone_start = budget.spares and is_for_one
        """The founder takes the first round by itself, so that others are admitted before they train."""
        self.starts_alone = self.has_lone_start and state.options.founds
        self.first_worker = state.own
        """A peer that has samples in the first round, however small the batch is."""
        self.unseated = b""
        """A member that has lost its seat, although the current plan has a share for it."""

        # `follow_plan` renews the rest with each plan.
        self.share: Share | None = None
        self.planned_s = 0.0
        self.grace_s = 0.0
        """Members evaluate during this round, and some may take this much longer than we did."""
        self.has_asked = False
        """We have polled the silent members, in order to take the run over."""
        self._missed_before = 0

    @property
    def plan(self) -> Plan:
        return self.fragment.plan or self.first_plan

    @property
    def is_last_round(self) -> bool:
        return self.plan.version >= self.budget.steps

    @property
    def is_open_ended(self) -> bool:
        return is_open_ended(self.budget, self.plan)

    @property
    def is_over(self) -> bool:
        return self.fragment.version >= self.budget.steps

    @property
    def is_outside(self) -> bool:
        """The current round has no share for this peer."""
        return bool(self.plan.shares) and self.share is None and not self.is_over

    @property
    def lacks_data(self) -> bool:
        return self.data.has_stalled(self._state.now_s)

    @property
    def only_follows(self) -> bool:
        return self.is_outside or (self.lacks_data and not self.work.samples)

    @property
    def fresh(self) -> int:
        """Samples that we have trained and not sent."""
        in_transit = self.work.submitted if self.fragment.round != "none" else 0
        return self.work.samples - in_transit

    @property
    def misses(self) -> int:
        """The rounds that we have missed under this plan."""
        return self._state.missed - self._missed_before

    def follow_plan(self, *, trained_to: int = 0) -> None:
        """Take on our share. After a restart, skip the samples up to the step that was reached."""
        self.share = share = None if self.unseated == self.name else self.plan.share_of(self.name)
        self.planned_s = self._state.now_s
        self._missed_before = self._state.missed
        self.has_asked = False
        self.grace_s = 0.0
        if share is None:
            self.work.release()
            return
        skipped = (
            max(0, trained_to * self.budget.batch - self.plan.done) * share.target // self._span
        )
        # The step was rounded down, but samples are trained in whole batches.
        skipped += max(0, min(-skipped % share.batch, share.backlog + share.count - skipped))
        self.work.samples += skipped
        first = share.start + max(0, skipped - share.backlog)
        self.work.assign(range(first, share.start + share.count))

    def share_first_batch(self) -> None:
        state = self._state
        peers = sorted((state.own, *(() if self.starts_alone else state.contacts)))
        positions = range(self.plan.done, self.plan.cursor)[peers.index(state.own) :: len(peers)]
        count = len(positions)
        self.first_worker = peers[0]
        self.share = Share(name=self.name, batch=max(1, count), target=count, start=0, count=0)
        if not self.fragment.trained:
            self.work.assign(positions)

    def take_step(self) -> TrainStep | None:
        """Return a step on our next samples, if there are any and they are ready."""
        share = self.share
        if share is None or not self.work.backlog or self._state.is_at_end or self.data.is_waiting:
            return None
        progress = min(self._position(share), self.budget.steps - 1)
        positions = self.work.take(min(share.batch, self.budget.batch))
        return TrainStep(self.step_reached() - 1, StepWork(positions, progress, self.plan.lr_scale))

    def _position(self, share: Share) -> float:
        """Estimate the run's progress in steps from our own."""
        samples = min(self.work.samples, 2 * share.target) * self._span / max(1, share.target)
        return (self.plan.done + samples) / self.budget.batch

    def step_reached(self) -> int:
        assert self.share is not None
        return max(self._state.step, min(int(self._position(self.share)), self.plan.version))

    @property
    def _span(self) -> int:
        return sum(share.target for share in self.plan.shares) or self.budget.batch
