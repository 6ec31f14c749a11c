"""A member's state in the all-reduce of one step, across all ballots of one record.

Rules:
  - The tally is frozen from the first Reduce until the next record, so every ballot reduces the same gradients.
  - A finished result stays valid under later ballots, because a record names it by its hash.
"""

from __future__ import annotations

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.events import ReduceFailed, ReduceFinished, StartReduce
from murmura.protocols.pipeline.messages import Reduce, Reduced
from murmura.protocols.pipeline.steps.rejections import is_rejection
from murmura.protocols.pipeline.steps.tally import Tally
from murmura.protocols.pipeline.view import Ballot, View


class Reducing:
    """The all-reduce requested for the next record, and its results."""

    __slots__ = ("_asked", "_finished", "_hashes")

    def __init__(self) -> None:
        self._asked: Reduce | None = None
        self._finished: Reduced | None = None
        self._hashes: set[bytes] = set()

    def holds(self, gradient_hash: bytes) -> bool:
        """Return whether the shell has this reduced gradient."""
        return gradient_hash in self._hashes

    def answer_to(self, ballot: Ballot) -> Reduced | None:
        """Return the finished result for the leader of this ballot, if any."""
        done = self._finished
        return done if done is not None and done.ballot == ballot else None

    @property
    def is_told(self) -> bool:
        """Whether this member has reported its reduced gradient, so that the others may commit the step."""
        return self._finished is not None

    def stop(self) -> None:
        """Abandon the all-reduce in progress, so that its result is not reported."""
        self._asked = None

    def is_asked(self, ballot: Ballot) -> bool:
        """Return whether an all-reduce under this ballot is in progress."""
        return self._asked is not None and self._asked.ballot == ballot

    def start(
        self, message: Reduce, me: PeerID, stage: int, view: View, tally: Tally
    ) -> StartReduce | None:
        """Freeze the tally and start the all-reduce. Return None if the leader's copy of the tally is outdated."""
        assigned = message.counted
        if message.step != tally.step or tally.busy or assigned.get(me, 0) != tally.counted:
            return None
        tally.frozen = True
        self._asked = message
        group = tuple([replica.peer for replica in view.replicas(stage)])
        contributors = tuple([peer for peer in group if assigned.get(peer)])
        return StartReduce(
            message.index, message.ballot, message.step, group, contributors, assigned
        )

    def finished(self, event: ReduceFinished) -> Reduced | None:
        """Record the result of the latest requested all-reduce. Return None for any other."""
        if not self._is_about(event.index, event.ballot):
            return None
        if not is_rejection(event.gradient_hash):
            self._hashes.add(event.gradient_hash)
        self._finished = Reduced(
            event.index,
            event.ballot,
            event.gradient_hash,
            event.squared_norm,
            event.loss_sum,
            event.state_hash,
        )
        return self._finished

    def failed(self, event: ReduceFailed) -> bool:
        """Abandon the current all-reduce, which the leader's next Reduce restarts. Return whether the event was about it."""
        if not self._is_about(event.index, event.ballot):
            return False
        self._asked = None
        return True

    def _is_about(self, index: int, ballot: Ballot) -> bool:
        asked = self._asked
        return asked is not None and (asked.index, asked.ballot) == (index, ballot)
