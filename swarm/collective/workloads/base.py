"""The interface between a peer and its workload."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

import trio

from murmura.protocols.averaging.messages import Member
from murmura.protocols.collective.claims import Claim
from murmura.protocols.collective.collective import Collective
from murmura.protocols.collective.events import (
    BeginRound,
    CollectiveEvent,
    PrepareSamples,
    TrainStep,
)
from murmura.protocols.collective.plan import report_of
from murmura.protocols.collective.policies import Planning
from murmura.protocols.collective.speed_tests import SpeedTest
from murmura.protocols.collective.spot_checks import SpotCheck
from murmura.protocols.core import Trained
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.protocols.status.collective import WorkloadStatus
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.collective.replica.rounds import Mean
from murmura.swarm.mode import NotReadyError, Progress
from murmura.swarm.training.learner.model import TrainedBatch


class Workload(ABC):
    """Decides what a local step trains, and how much an update and its samples count."""

    awaits_votes = False
    """Whether the next step waits briefly for a mean that is being tested."""
    drops_absent = False
    """Whether its core stops waiting for members that have missed rounds."""

    def __init__(self, run: RunSpec, replica: Replica, core: Collective[Planning]) -> None:
        self._run = run
        self._replica = replica
        self.core = core
        self._evaluated_at = replica.step

    @abstractmethod
    def train(self, wanted: TrainStep) -> TrainedBatch:
        """Take one local step. On the compute thread."""

    @abstractmethod
    def claim_bound(self, wanted: BeginRound) -> Callable[[Member], Claim]:
        """Return the function that bounds what a member of this round says of its work."""

    @abstractmethod
    def accepted_samples(self, mean: Mean) -> dict[PeerID, float]:
        """Return the samples that each member of an applied round is credited with."""

    @property
    def speed_test(self) -> SpeedTest | None:
        """The test that the group has voted for in this round."""
        return None

    @property
    def wants_seat(self) -> bool:
        """Whether this peer is in reserve, and could train."""
        return False

    async def await_data(self, wanted: PrepareSamples) -> None:  # noqa: B027 - optional
        """Wait until `train` can read these samples."""

    async def feasible(self, check: SpotCheck) -> SpotCheck:
        """Return the part of a spot check whose samples can be read."""
        return check

    def stepped(self, trained: TrainedBatch, seconds: float) -> Trained:
        """Return the core's event for a step that took this long."""
        return Trained(trio.current_time(), trained.finite)

    def described(self, wanted: BeginRound) -> BeginRound:
        """Return a round with the weight and the note of our update."""
        return wanted

    def samples(self, wanted: BeginRound) -> float:
        """Count the samples in our update of a `described` round."""
        steps = self.core.state.fragments[wanted.fragment].submitted
        return report_of(wanted.note).samples if wanted.note else steps * self._run.training.batch

    def is_evaluation_due(self) -> bool:
        """Tell whether a multiple of `evaluate_every` has been reached, or jumped over."""
        every = self._run.training.evaluate_every
        step = self._replica.learner.trained
        if step >= self._run.training.steps and self._run.evaluates_result:
            return False  # the last round follows, and its model is evaluated
        due = bool(every) and step // every > self._evaluated_at // every
        if due:
            self._evaluated_at = step
        return due

    def evaluated(self, seconds: float) -> None:  # noqa: B027 - optional
        """Called after an evaluation between two steps."""

    def observe(self, event: CollectiveEvent) -> None:  # noqa: B027 - optional
        """Called after the core has handled an event."""

    def stop_waiting(self) -> str:
        """See `swarm.mode.Forceable`."""
        raise NotReadyError("the run is not waiting for missing members")

    async def recovered(self) -> None:  # noqa: B027 - optional
        """See `swarm.mode.Recovering`."""

    def annotate(self, progress: Progress) -> Progress:
        return progress

    def role_of(self, peer: PeerID) -> str:
        """Return what another member does, for the status."""
        return "trains"

    def detail(self) -> WorkloadStatus:
        return {}
